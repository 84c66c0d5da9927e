// Whole kernels of CUB and Thrust. All passes that are not tuned by hand go through this file.
//
// Each function puts one kernel into `stream`, of the current device; count 0: none. None allocates
// or waits, and all can be captured into a graph. Their kernels belong to the module of the source
// file that calls them, so that file needs an entry in kernels.hpp for load_kernels() to find it.
// Errors are those of check().
#pragma once

#include <thrust/execution_policy.h>
#include <thrust/fill.h>
#include <thrust/system_error.h>
#include <thrust/transform.h>

#include <cstddef>
#include <cub/device/device_for.cuh>

#include "cuda/core/error.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// Calls function(i) on the device for all i < count, in any order.
template <class Function>
void for_each_index(StreamView stream, std::size_t count, Function function) {
  if (count == 0) return;
  check(cub::DeviceFor::Bulk(count, function, stream.get()), "cub::DeviceFor::Bulk");
}

/// Calls `algorithm` with Thrust's policy for `stream`. The usual policy would wait for the stream.
template <class Algorithm>
void run_thrust(StreamView stream, const char* name, Algorithm algorithm) {
  try {
    algorithm(thrust::cuda::par_nosync.on(stream.get()));
  } catch (const thrust::system_error& error) {
    check(static_cast<cudaError_t>(error.code().value()), name);
    throw;
  }
}

/// output[i] = function(input[i]) for all i < count. The arrays do not overlap.
template <class In, class Out, class Function>
void transform_values(StreamView stream, const In* input, Out* output, std::size_t count,
                      Function function) {
  if (count == 0) return;
  run_thrust(stream, "thrust::transform", [&](const auto& policy) {
    thrust::transform(policy, input, input + count, output, function);
  });
}

/// output[i] = value for all i < count.
template <class T>
void fill_values(StreamView stream, T* output, std::size_t count, T value) {
  if (count == 0) return;
  run_thrust(stream, "thrust::fill_n",
             [&](const auto& policy) { thrust::fill_n(policy, output, count, value); });
}

/// CUB loads a kernel at its first call on a device, to learn which code runs there. This function
/// makes it do so now. It may block.
inline void prepare_algorithms() {
  int version = 0;
  check(cub::PtxVersion(version), "cub::PtxVersion");
}

}  // namespace tersum::gpu
