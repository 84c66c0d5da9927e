// Stands in for CUB's sums of integers on the simulated GPU.
#pragma once

#include "simgpu/cuda_cpp.hpp"

namespace cub {

template <class T>
struct WarpReduce {
  struct TempStorage {};

  explicit WarpReduce(TempStorage& /*storage*/) {}

  /// As in CUB, only lane 0 gets the sum.
  T Sum(T input) {
    const auto& values = simgpu::meet_warp(~0u, simgpu::WarpOperation::Add, input);
    if (values.present != ~0u) simgpu::trap("a lane has ended before a sum over its warp");
    if (simgpu::lane() != 0) return ~input;
    T sum = 0;
    for (const std::uint64_t value : values.of_lane) sum += static_cast<T>(value);
    return sum;
  }
};

}  // namespace cub
