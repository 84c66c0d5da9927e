// Sums over the lanes of a warp, by CUB. All 32 lanes of the warp must call these functions.
#pragma once

#include <cub/warp/warp_reduce.cuh>
#include <cub/warp/warp_scan.cuh>

namespace tersum::gpu {

inline constexpr unsigned kWarpLanes = 32, kMostWarpsInBlock = 32;

/// Returns the sum of `value` over all lower lanes. `total` gets the sum over all lanes.
template <class T>
__device__ T sum_of_lower_lanes(T value, T& total) {
  using Scan = cub::WarpScan<T>;
  __shared__ typename Scan::TempStorage storage[kMostWarpsInBlock];
  Scan(storage[threadIdx.x / kWarpLanes]).ExclusiveSum(value, value, total);
  return value;
}

/// Returns the sum of `value` over all lanes. Only the result of lane 0 is defined.
template <class T>
__device__ T sum_in_first_lane(T value) {
  using Reduce = cub::WarpReduce<T>;
  __shared__ typename Reduce::TempStorage storage[kMostWarpsInBlock];
  return Reduce(storage[threadIdx.x / kWarpLanes]).Sum(value);
}

}  // namespace tersum::gpu
