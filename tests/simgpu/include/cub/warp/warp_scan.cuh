// Stands in for CUB's prefix sums of integers on the simulated GPU.
#pragma once

#include "simgpu/cuda_cpp.hpp"

namespace cub {

template <class T>
struct WarpScan {
  struct TempStorage {};

  explicit WarpScan(TempStorage& /*storage*/) {}

  void ExclusiveSum(T input, T& lower_lanes, T& total) {
    auto& values = simgpu::meet_warp(~0u, simgpu::WarpOperation::Add, input);
    if (values.present != ~0u) simgpu::trap("a lane has ended before a sum over its warp");
    if (!values.is_reduced) {  // The first lane to go on adds for all.
      for (unsigned lane = 1; lane < simgpu::kWarpSize; ++lane)
        values.of_lane[lane] += values.of_lane[lane - 1];
      values.is_reduced = true;
    }
    lower_lanes = static_cast<T>(values.of_lane[simgpu::lane()]) - input;
    total = static_cast<T>(values.of_lane[simgpu::kWarpSize - 1]);
  }
};

}  // namespace cub
