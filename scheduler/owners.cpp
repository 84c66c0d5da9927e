#include "scheduler/owners.hpp"

#include <algorithm>
#include <map>
#include <tuple>

namespace tersum::scheduler {

std::vector<int> let_owners_take_turns(std::span<const OwnedSlice> slices,
                                       std::span<const std::vector<int>> hosts) {
  // The bytes of an owner's slices so far, its local rank, and its host.
  using Progress = std::tuple<std::size_t, std::size_t, std::size_t>;
  std::map<std::optional<int>, Progress> owners;
  for (std::size_t host = 0; host < hosts.size(); ++host)
    for (std::size_t local_rank = 0; local_rank < hosts[host].size(); ++local_rank)
      owners[hosts[host][local_rank]] = {0, local_rank, host};

  std::multimap<int, std::size_t> by_priority;
  for (std::size_t index = 0; index < slices.size(); ++index)
    by_priority.emplace(slices[index].priority, index);
  std::multimap<Progress, std::size_t> by_turn;
  for (const auto& [priority, index] : by_priority) {
    Progress& progress = owners[slices[index].owner];
    by_turn.emplace(progress, index);
    std::get<0>(progress) += slices[index].bytes;
  }

  std::vector<int> turns(slices.size());
  for (int turn = 0; const auto& [progress, index] : by_turn) turns[index] = turn++;
  return turns;
}

std::size_t charge_of(std::size_t bytes, std::optional<std::size_t> payload_bytes,
                      std::span<const std::vector<int>> hosts) {
  const auto has_several_ranks = [](const std::vector<int>& ranks) { return ranks.size() > 1; };
  if (!payload_bytes || hosts.size() < 2 || std::ranges::any_of(hosts, has_several_ranks))
    return bytes;
  return std::max(*payload_bytes, bytes / (hosts.size() - 1));
}

}  // namespace tersum::scheduler
