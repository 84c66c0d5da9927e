// Error feedback around any method on a GPU, in two halves: before the method encodes, and when it is
// known what arrives. compressors/feedback.hpp and compressors/decorators/ef21.cpp state the operators.
#pragma once

#include <cstddef>
#include <functional>

#include "cuda/twins/coder.hpp"

namespace tersum::gpu::twins {

/// Some elements of a gradient, and what is remembered of them. All memory is the device's.
struct Carry {
  tersum::Stream stream;
  const float* gradient;  ///< the same in both halves
  std::size_t count;
  SliceContext context;
  Feedback feedback;
  Arrays arrays;
  std::byte* room;  ///< feedback.room_bytes(count), aligned to 16
};

/// Returns what the method is to encode, [count]. It lies in the next residual, or in the room.
float* to_send(const Carry& carry);

/// Writes the next arrays. `arrive` decodes the method's own payload into the target, which is the
/// memory that to_send() has returned. The room need not be that of the first half.
void carry_over(const Carry& carry, const std::function<void(const Target&)>& arrive);

/// The same for a method with rounds, which has taken what arrives off what to_send() has returned.
void carry_rest(const Carry& carry);

/// For "+ef21": the sum of the ranks' changes, in `result` [count], becomes that of their estimates.
void receive_changes(tersum::Stream stream, float* result, std::size_t count, const Arrays& arrays);

/// The next arrays become `factor` times the present ones, [count], or 0 where that is not finite.
/// `is_small`: there is one, of SmallBlock.
void scale_arrays(tersum::Stream stream, const Arrays& arrays, std::size_t count, float factor,
                  bool is_small);

}  // namespace tersum::gpu::twins
