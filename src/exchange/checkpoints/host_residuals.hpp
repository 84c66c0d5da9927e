// Brings loaded residuals to the ranks that hold their shares in a hierarchical exchange.
#pragma once

#include <cstddef>
#include <vector>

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

}  // namespace tersum
