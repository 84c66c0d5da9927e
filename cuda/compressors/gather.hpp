// Elements of one or several tensors into one: converted, or added up on the way.
#pragma once

#include <cstddef>
#include <limits>
#include <span>

#include "cuda/core/stream.hpp"
#include "tersum/types.hpp"

namespace tersum::gpu {

/// output[i] = (terms[0][i] + terms[1][i] + ...) / divisor for all i < count: in fp32, in this order,
/// and rounded to nearest even. The bits are the CPU's, but for the payloads of NaNs that were added.
/// Finite results are clamped to [-limit, limit] before they are rounded.
///
/// Terms are of `dtype`, and lie wherever the current device can read: on peers, or in pinned memory.
/// `output` may be one of them if it has their type. Accesses are 16 bytes wide where all pointers are
/// aligned so. Puts one kernel into `stream`, and does not allocate. Error InvalidArgument for a type
/// that is not floating, for misaligned elements, and for no terms or more than kMostTerms.
void gather(StreamView stream, std::span<const void* const> terms, DType dtype, float divisor,
            void* output, DType output_dtype, std::size_t count,
            float limit = std::numeric_limits<float>::infinity());

inline constexpr std::size_t kMostTerms = 128;

/// The same of a single term: a conversion.
inline void convert(StreamView stream, const void* input, DType dtype, void* output,
                    DType output_dtype, std::size_t count) {
  gather(stream, {&input, 1}, dtype, 1, output, output_dtype, count);
}

}  // namespace tersum::gpu
