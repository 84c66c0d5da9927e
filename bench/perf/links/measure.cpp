#include "perf/links/measure.hpp"

#include <algorithm>
#include <array>
#include <chrono>
#include <functional>
#include <limits>
#include <numeric>

#include "perf/links/probe.hpp"

namespace tersum::perf {
namespace {

constexpr double kEndless = std::numeric_limits<double>::infinity();
/// Pairs may share switches or cores, so only as many run at once as keep a pass to these rounds.
constexpr std::size_t kWantedRounds = 30;
constexpr int kMostTries = 6;
/// Measuring again takes what is left of kWantedSeconds, within these bounds.
constexpr double kWantedSeconds = 45, kFewestRetrySeconds = 10, kMostRetrySeconds = 20;
constexpr int kMostTriesOfRanks = 3;

/// Both ranks of the pair ask in turn, and other ranks do nothing. `measure` gets 0 at the first
/// rank, and 1 at the second.
void ask_in_turn(Probe& probe, int rank, Pair pair,
                 const std::function<void(std::size_t, const RoundTrip&)>& measure) {
  if (rank == pair.first) {
    probe.ask(pair.second, [&](const RoundTrip& trip) { measure(0, trip); });
    probe.answer(pair.second);
  } else if (rank == pair.second) {
    probe.answer(pair.first);
    probe.ask(pair.first, [&](const RoundTrip& trip) { measure(1, trip); });
  }
}

void reduce(Communicator& communicator, std::vector<double>& values, ReduceOp op) {
  communicator.all_reduce(values.data(), values.data(), values.size(), DType::Float64, op).wait();
}

/// Keeps the best results so far. Pair i has the links 2i and 2i + 1.
class Survey {
 public:
  Survey(Communicator& communicator, const std::vector<Host>& hosts)
      : communicator_(communicator),
        probe_(communicator, kLargestProbeBytes),
        host_of_(hosts_of_ranks(hosts)),
        pairs_(pairs_of_all_hosts(hosts)),
        rates_(2 * pairs_.size()),
        round_trips_(pairs_.size(), kEndless) {}

  std::size_t pairs() const { return pairs_.size(); }

  /// Measures the pairs with these indices, but begins no round after `most_seconds`. Returns the
  /// seconds that it has taken, which are the same on all ranks.
  double measure(const std::vector<std::size_t>& chosen, double most_seconds) {
    const auto start = std::chrono::steady_clock::now();
    const auto wait_for_all = [&] {
      const std::chrono::duration<double> own = std::chrono::steady_clock::now() - start;
      std::vector<double> seconds{own.count()};
      reduce(communicator_, seconds, ReduceOp::Max);
      return seconds.front();
    };
    std::vector<Pair> pairs;
    for (const std::size_t index : chosen) pairs.push_back(pairs_[index]);
    const std::size_t at_once = (pairs.size() + kWantedRounds - 1) / kWantedRounds;
    double seconds = wait_for_all();
    for (const std::vector<std::size_t>& round : rounds_of(pairs, host_of_, at_once)) {
      if (seconds > most_seconds) break;
      for (const std::size_t index : round) measure_pair(chosen[index]);
      seconds = wait_for_all();
    }
    reduce(communicator_, rates_, ReduceOp::Max);
    reduce(communicator_, round_trips_, ReduceOp::Min);
    return seconds;
  }

  std::vector<Link> links() const {
    std::vector<Link> links;
    for (std::size_t index = 0; index < pairs_.size(); ++index) {
      const auto [first, second] = pairs_[index];
      const double latency_us = 1e6 * round_trips_[index] / 2;
      links.push_back({first, second, 8e-9 * rates_[2 * index], latency_us});
      links.push_back({second, first, 8e-9 * rates_[2 * index + 1], latency_us});
    }
    return links;
  }

 private:
  void measure_pair(std::size_t index) {
    const auto measure = [&](std::size_t side, const RoundTrip& trip) {
      double &round_trip = round_trips_[index], &rate = rates_[2 * index + side];
      round_trip = std::min(round_trip, shortest_round_trip(trip));
      rate = std::max(rate, best_rate(trip, round_trip));
    };
    ask_in_turn(probe_, communicator_.rank(), pairs_[index], measure);
  }

  Communicator& communicator_;
  Probe probe_;
  std::vector<std::size_t> host_of_;
  std::vector<Pair> pairs_;
  std::vector<double> rates_, round_trips_;  // In bytes a second, and in seconds.
};

/// Returns the microseconds that each pair takes to send `bytes` one way and then the other.
std::vector<double> time_exchanges(Communicator& communicator, const std::vector<Pair>& pairs,
                                   std::size_t bytes) {
  Probe probe(communicator, bytes);
  std::vector<std::size_t> ranks(static_cast<std::size_t>(communicator.size()));
  std::ranges::iota(ranks, 0);
  std::vector<double> times_us(pairs.size());
  for (const std::vector<std::size_t>& round : rounds_of(pairs, ranks, pairs.size())) {
    communicator.barrier().wait();
    for (const std::size_t index : round) {
      ask_in_turn(probe, communicator.rank(), pairs[index],
                  [&](std::size_t, const RoundTrip& trip) {
                    trip(0);  // The connection is open after it, and the other rank is there.
                    std::array seconds{trip(bytes), trip(bytes), trip(bytes)};
                    std::ranges::sort(seconds);
                    times_us[index] = 1e6 * seconds[1];
                  });
    }
  }
  reduce(communicator, times_us, ReduceOp::Sum);
  return times_us;
}

}  // namespace

std::vector<Link> measure_links(Communicator& communicator, const std::vector<Host>& hosts) {
  Survey survey(communicator, hosts);
  std::vector<std::size_t> chosen(survey.pairs());
  std::ranges::iota(chosen, 0);
  double seconds_left = std::clamp(kWantedSeconds - survey.measure(chosen, kEndless),
                                   kFewestRetrySeconds, kMostRetrySeconds);
  std::vector<int> tries(survey.pairs(), 1);
  while (seconds_left > 0) {
    const std::vector<bool> is_suspect = judge_links(hosts, survey.links()).is_suspect;
    chosen.clear();
    for (std::size_t pair = 0; pair < survey.pairs(); ++pair) {
      if (!is_suspect[2 * pair] && !is_suspect[2 * pair + 1]) continue;
      if (tries[pair]++ < kMostTries) chosen.push_back(pair);
    }
    if (chosen.empty()) break;
    seconds_left -= survey.measure(chosen, seconds_left);
  }
  return survey.links();
}

SlowestRank find_slowest_rank(Communicator& communicator, std::vector<Host> hosts,
                              std::size_t bytes) {
  if (hosts.size() == 1) {
    hosts.clear();
    for (int rank = 0; rank < communicator.size(); ++rank) hosts.push_back({"", {rank}});
  }
  const std::vector<Pair> pairs = pairs_of_neighbours(hosts);
  std::vector<double> best_us(pairs.size(), kEndless);
  for (int tries = 1;; ++tries) {
    const std::vector<double> times_us = time_exchanges(communicator, pairs, bytes);
    for (std::size_t i = 0; i < pairs.size(); ++i) best_us[i] = std::min(best_us[i], times_us[i]);
    SlowestRank slowest = judge_ranks(communicator.size(), pairs, best_us);
    if (!slowest.stands_out || tries == kMostTriesOfRanks) return slowest;
  }
}

}  // namespace tersum::perf
