#include "src/collectives/routes.hpp"

#include <map>

namespace tersum::runtime {

Hosts::Hosts(const std::vector<int>& ids, int rank) : rank_(rank), seat_(ids.size()) {
  std::map<int, std::size_t> known;
  for (const int id : ids) {
    const std::size_t host = known.emplace(id, known.size()).first->second;
    members_.resize(known.size());
    members_[host].push_back(static_cast<int>(host_.size()));
    host_.push_back(host);
  }
  std::size_t seat = 0;
  for (const auto& members : members_)
    for (const int member : members) seat_[static_cast<std::size_t>(member)] = seat++;
}

/// The ranks of a host take turns. On its own host the owner needs none.
int Hosts::deputy(std::size_t host, int owner) const {
  if (host == host_of(owner)) return owner;
  return members_[host][seat_[static_cast<std::size_t>(owner)] % members_[host].size()];
}

void Hosts::sum_at(int owner, std::size_t widening, Route& route) const {
  // A host whose sum is no smaller than all its values sends these.
  const auto adder = [&](std::size_t host) {
    return members_[host].size() > widening ? deputy(host, owner) : owner;
  };
  const int here = adder(host_of(rank_));
  if (rank_ != owner) route.sum_to = here == rank_ ? owner : here;
  if (here != rank_) return;
  for (std::size_t host = 0; host < members_.size(); ++host) {
    if (adder(host) == rank_) {
      auto& terms = route.terms.emplace_back();
      for (const int member : members_[host]) terms.push_back({member, false});
    } else if (rank_ == owner) {
      route.terms.push_back({{adder(host), true}});
    }
  }
}

void Hosts::spread_from(int owner, Route& route, int served) const {
  const std::size_t home = host_of(rank_);
  const int here = deputy(home, owner);
  if (rank_ != owner) {
    route.result_from = here == rank_ ? owner : here;
    route.depth += route.result_from == owner ? 1 : 2;
  }
  if (here != rank_) return;
  // Each rank begins with those behind it, so that none is everybody's first.
  for (std::size_t d = 1; d < members_.size() && rank_ == owner; ++d) {
    const std::size_t host = (home + d) % members_.size();
    if (served == kNobody || host != host_of(served))
      route.result_to.push_back(deputy(host, owner));
  }
  for (const int member : members_[home])
    if (member != rank_) route.result_to.push_back(member);
}

void Hosts::chain_from(int owner, Route& route) const {
  const std::size_t hosts = members_.size(), home = host_of(rank_);
  const std::size_t place = (home + hosts - host_of(owner)) % hosts;
  route.depth = static_cast<int>(place);
  if (deputy(home, owner) != rank_) {
    route.result_from = deputy(home, owner);
    ++route.depth;
    return;
  }
  if (place > 0) route.result_from = deputy((home + hosts - 1) % hosts, owner);
  if (place + 1 < hosts) route.result_to.push_back(deputy((home + 1) % hosts, owner));
  for (const int member : members_[home])
    if (member != rank_) route.result_to.push_back(member);
}

}  // namespace tersum::runtime
