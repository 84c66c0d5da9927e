// Keeps loaded residuals of sums in use, if other ranks add their blocks up than when they were saved.
#pragma once

#include <cstddef>
#include <utility>
#include <vector>

#include "src/exchange/exchange_plan.hpp"

namespace tersum {

/// CPUs and GPUs cut slices differently, and so do the GPUs of one host and those of several. No call
/// asks another rank.
class SumResiduals {
 public:
  SumResiduals(const ExchangePlan& plan, const ExchangeMemory& memory);

  /// `own` and `sums`: the states of a gradient's compressor and reducer, as SavedBuffers has them.
  /// What `sums` owes of blocks that this rank does not add up becomes a debt of `own`.
  void settle(std::size_t gradient, std::vector<std::byte>& own,
              std::vector<std::byte>& sums) const;

 private:
  const ExchangePlan& plan_;
  /// By gradient: the first element and the end of each run that other ranks add up.
  std::vector<std::vector<std::pair<std::size_t, std::size_t>>> of_others_;
};

}  // namespace tersum
