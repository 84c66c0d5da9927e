#include "perf/links/pairs.hpp"

#include <algorithm>

namespace tersum::perf {
namespace {

int rank_in_turn(const Host& host, std::size_t turn) {
  return host.ranks[turn % host.ranks.size()];
}

}  // namespace

std::vector<std::size_t> hosts_of_ranks(const std::vector<Host>& hosts) {
  std::vector<std::size_t> host_of;
  for (std::size_t host = 0; host < hosts.size(); ++host) {
    for (const int rank : hosts[host].ranks) {
      host_of.resize(std::max(host_of.size(), static_cast<std::size_t>(rank) + 1));
      host_of[static_cast<std::size_t>(rank)] = host;
    }
  }
  return host_of;
}

std::vector<Pair> pairs_of_all_hosts(const std::vector<Host>& hosts) {
  const std::size_t count = hosts.size();
  std::size_t turns = 0;
  for (const Host& host : hosts) turns = std::max(turns, host.ranks.size());
  std::vector<Pair> pairs;
  for (std::size_t turn = 0; turn < turns; ++turn) {
    // Pairs of hosts whose numbers have the same sum share no host, so they fit one round.
    for (std::size_t sum = 0; sum < count; ++sum) {
      for (std::size_t a = 0; a < count; ++a) {
        const std::size_t b = (sum + count - a) % count;
        if (a >= b || turn >= std::max(hosts[a].ranks.size(), hosts[b].ranks.size())) continue;
        pairs.push_back({rank_in_turn(hosts[a], turn), rank_in_turn(hosts[b], turn)});
      }
    }
  }
  return pairs;
}

std::vector<Pair> pairs_of_neighbours(const std::vector<Host>& hosts) {
  std::vector<Pair> pairs;
  for (std::size_t index = 0; index < hosts.size(); ++index) {
    const bool is_last = index + 1 == hosts.size();
    const Host &host = hosts[index], &next = hosts[is_last ? 0 : index + 1];
    const std::size_t shift = is_last ? 1 : 0;  // So a rank has two partners among two hosts too.
    for (std::size_t turn = 0; turn < std::max(host.ranks.size(), next.ranks.size()); ++turn) {
      pairs.push_back({rank_in_turn(host, turn), rank_in_turn(next, turn + shift)});
    }
  }
  return pairs;
}

std::vector<std::vector<std::size_t>> rounds_of(const std::vector<Pair>& pairs,
                                                const std::vector<std::size_t>& owners,
                                                std::size_t most_at_once) {
  constexpr std::size_t kOpenRounds = 3;  // A ring needs no more, and the search stays short.
  std::vector<std::vector<std::size_t>> rounds;
  std::vector<std::vector<bool>> busy;
  for (std::size_t index = 0; index < pairs.size(); ++index) {
    const std::size_t a = owners[static_cast<std::size_t>(pairs[index].first)];
    const std::size_t b = owners[static_cast<std::size_t>(pairs[index].second)];
    std::size_t round = rounds.size() - std::min(rounds.size(), kOpenRounds);
    while (round < rounds.size() &&
           (rounds[round].size() == most_at_once || busy[round][a] || busy[round][b])) {
      ++round;
    }
    if (round == rounds.size()) {
      rounds.emplace_back();
      busy.emplace_back(owners.size());
    }
    rounds[round].push_back(index);
    busy[round][a] = true;
    busy[round][b] = true;
  }
  return rounds;
}

}  // namespace tersum::perf
