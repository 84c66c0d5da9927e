// What the compressors of all ranks have in common, wherever a gradient is compressed.
#pragma once

#include <memory>

#include "compressors/state/step_buffers.hpp"
#include "src/exchange/exchange_plan.hpp"

namespace tersum {

/// The common part of one gradient's state in host memory. Of a state on a GPU it is a copy.
class CommonState {
 public:
  /// `state` is that of the gradient's method, or null.
  CommonState(const PlannedGradient& gradient, CompressorState* state);

  /// What is equal on all ranks, such as PowerSGD's factors, or null.
  compressors::StepBuffers* factors() const noexcept { return factors_; }
  /// The state of +ef21, whose sum is common but depends on the ranks, or null.
  compressors::StepBuffers* changes() const noexcept { return changes_; }
  bool exists() const noexcept { return factors_ != nullptr || changes_ != nullptr; }

  /// Gives the GPU what was written to the copy.
  void write_back() const;

 private:
  CompressorState* state_;
  std::unique_ptr<CompressorState> copy_;
  compressors::StepBuffers* factors_ = nullptr;
  compressors::StepBuffers* changes_ = nullptr;
};

}  // namespace tersum
