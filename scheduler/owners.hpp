// The order and the credit of slices that have an owner, as those of a sharded model do. Pure.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <vector>

namespace tersum::scheduler {

struct OwnedSlice {
  std::optional<int> owner;  ///< the rank that gets its sum, or empty if all ranks do
  int priority = 0;
  std::size_t bytes = 0;
};

/// Returns the priority of each slice in the ready queue, from 0 up and without ties.
///
/// All hosts send a slice over the one link into its owner's host. To keep all links busy, the
/// owners take turns by bytes, host after host, and priorities only order the slices of one owner.
/// `hosts` lists the ranks of each host.
std::vector<int> let_owners_take_turns(std::span<const OwnedSlice> slices,
                                       std::span<const std::vector<int>> hosts);

/// Returns how much credit a slice of `bytes` takes. `payload_bytes` is set if this rank only sends
/// the slice to its owner, and keeps nothing but a payload of that size.
///
/// The credit must hold a slice for the owners on all hosts, or some links idle. So a slice that is
/// only sent counts by its time on the link, unless its payload is larger than that. Where a host
/// has several ranks, each has its own credit for the slices that it holds, and they count in full.
std::size_t charge_of(std::size_t bytes, std::optional<std::size_t> payload_bytes,
                      std::span<const std::vector<int>> hosts);

}  // namespace tersum::scheduler
