// State that is equal on all ranks and fits any number of them, such as PowerSGD's factors. When the
// ranks of an elastic job change, survivors keep it and newcomers get it.
#pragma once

#include <cstddef>
#include <memory>

#include "compressors/state/small_residual.hpp"
#include "compressors/state/step_buffers.hpp"

namespace tersum::compressors {

/// One array of `count` numbers, which the method must make from the sums of all ranks alone.
inline std::unique_ptr<CompressorState> make_common_state(std::size_t count) {
  auto state = std::make_unique<StepBuffers>(1, count, nullptr);
  state->mark_common();
  return state;
}

/// What make_common_state() gave: `state` itself, or what error feedback wraps. Else null.
inline StepBuffers* common_part(CompressorState* state) {
  if (const auto* const small = dynamic_cast<SmallResidual*>(state))
    return common_part(small->inner());
  auto* const buffers = dynamic_cast<StepBuffers*>(state);
  return buffers == nullptr || buffers->is_common() ? buffers : common_part(buffers->inner());
}

/// `state`, if it is that of +ef21, whose sum is common but depends on the ranks. Else null.
inline StepBuffers* state_of_changes(const CompressorTraits& traits, CompressorState* state) {
  return traits.sends_changes ? dynamic_cast<StepBuffers*>(state) : nullptr;
}

}  // namespace tersum::compressors
