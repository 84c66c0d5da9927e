// Stands in for CUB's prefix sums of integers on the simulated GPU.
#pragma once

#include "simgpu/cuda_cpp.hpp"

namespace cub {

template <class T>
struct WarpScan {
  struct TempStorage {};

  explicit WarpScan(TempStorage& /*storage*/) {}

  void ExclusiveSum(T input, T& lower_lanes, T& total) {
    const auto& values = simgpu::meet_warp(~0u, simgpu::WarpOperation::Add, input);
    if (values.present != ~0u) simgpu::trap("a lane has ended before a sum over its warp");
    total = 0;
    for (unsigned lane = 0; lane < simgpu::kWarpSize; ++lane) {
      if (lane == simgpu::lane()) lower_lanes = total;
      total += static_cast<T>(values.of_lane[lane]);
    }
  }
};

}  // namespace cub
