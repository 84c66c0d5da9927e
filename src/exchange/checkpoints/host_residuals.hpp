// Brings loaded residuals to the ranks that hold their shares in a hierarchical exchange.
#pragma once

#include <cstddef>
#include <vector>

#include "src/exchange/checkpoints/checkpoint_format.hpp"
#include "src/exchange/exchange_plan.hpp"

namespace tersum {

/// For residuals that were saved by each rank, in another plan, or on other hosts. Nothing leaves a
/// host. All calls are collective, and block.
class HostResiduals {
 public:
  HostResiduals(Communicator all, const ExchangePlan& plan, const ExchangeMemory& memory);

  /// `saved`: this rank's state of a gradient, as SavedBuffers has it. Returns the sum of its host's
  /// states in the shares that this rank holds, and zeros elsewhere.
  std::vector<std::byte> held_sums(std::size_t gradient, std::vector<std::byte> saved);

 private:
  Communicator host_;
  const ExchangePlan& plan_;
  const ExchangeMemory& memory_;
};

/// Returns whether a checkpoint with this hash is of `plan`, but with estimates of +ef21 for each rank.
bool has_own_estimates(std::uint64_t saved_hash, const ExchangePlan& plan);

/// Returns what such a rank's estimates add to those of its host, for HostResiduals::held_sums().
std::vector<std::byte> part_of_host_estimates(const checkpoint::Remembered& saved,
                                              const ExchangePlan& plan);

}  // namespace tersum
