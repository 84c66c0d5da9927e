// Stands in for CUB's prefix sums over whole arrays on the simulated GPU.
#pragma once

#include <cstring>

#include "simgpu/bulk.hpp"

namespace cub {

struct DeviceScan {
  template <class In, class Out>
  static cudaError_t ExclusiveSum(void* room, std::size_t& bytes, In in, Out out, std::size_t count,
                                  cudaStream_t stream) {
    const std::size_t needed = (count / 1024 + 33) * 16 + 511;  // as for CUB's smallest tiles
    if (room == nullptr) return bytes = needed, cudaSuccess;
    if (bytes < needed) return cudaErrorInvalidValue;
    const auto scan = [=](std::size_t) {
      std::memset(room, 0xa5, needed);
      typename In::value_type sum = 0;
      for (std::size_t i = 0; i < count; ++i) {
        const auto term = in[i];
        out[i] = sum;
        sum += term;
      }
    };
    return simgpu::bulk(1, scan, stream);
  }
};

}  // namespace cub
