// Single passes over arrays on the device. Each puts one kernel into `stream`, of the device that
// is current; count 0: none.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/outer_step.hpp"
#include "cuda/core/stream.hpp"
#include "tersum/types.hpp"

namespace tersum::gpu {

/// values[i] /= divisor for [count] fp32, rounded as the CPU does: sums become averages.
void divide(StreamView stream, float* values, std::size_t count, float divisor);

/// values[i] = 0 for every i < count whose bit of `mask` is set.
void apply_mask(StreamView stream, const std::uint32_t* mask, float* values, std::size_t count);

/// words[i] = value for all i < count.
void fill_words(StreamView stream, std::uint32_t* words, std::size_t count, std::uint32_t value);

/// output[i] = fp32(input[i]) for [count] fp16 or bf16, exactly. Error InvalidArgument for other
/// dtypes.
void widen_halves(const void* input, DType dtype, float* output, std::size_t count,
                  StreamView stream);

/// sums[i] += values[i], and senders[i] counts those that are not 0. With `is_last` values[i] then
/// becomes their mean, or 0.
void add_sender(StreamView stream, float* values, float* sums, float* senders, std::size_t count,
                bool is_last);

/// A pass of a sync round over `parameter`, of fp32, fp16 or bf16.
void run_outer_step(StreamView stream, const compressors::OuterStep& step, void* parameter,
                    DType dtype);

/// next[i] = values[i], and then values[i] -= momentum * last[i], for [count] of a floating dtype.
/// It rounds as the CPU does, and so does multiply().
void subtract_momentum(StreamView stream, void* values, std::size_t count, DType dtype,
                       double momentum, const void* last, void* next);

/// values[i] *= factor for [count] of a floating dtype.
void multiply(StreamView stream, void* values, std::size_t count, DType dtype, double factor);

/// Loads the kernels of these functions, which may wait for all that runs on the device.
void load_elementwise();

}  // namespace tersum::gpu
