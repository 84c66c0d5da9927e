// Sums over the lanes of a warp, by CUB. All 32 lanes of the warp must call these functions.
#pragma once

#include <cub/warp/warp_scan.cuh>

#include "compressors/wire/changes.hpp"

namespace tersum::gpu {

inline constexpr unsigned kWarpLanes = 32, kMostWarpsInBlock = 32, kAllLanes = ~0u;

/// Returns the sum of `value` over all lower lanes. `total` gets the sum over all lanes.
/// For a whole warp CUB only shuffles, so its storage needs no barrier between two calls.
template <class T>
__device__ T sum_of_lower_lanes(T value, T& total) {
  using Scan = cub::WarpScan<T>;
  __shared__ typename Scan::TempStorage storage[kMostWarpsInBlock];
  Scan(storage[threadIdx.x / kWarpLanes]).ExclusiveSum(value, value, total);
  return value;
}

/// Returns the sum of `value` over all lanes.
template <class T>
__device__ T sum_of_all_lanes(T value) {
  T total{};
  sum_of_lower_lanes(value, total);
  return total;
}

__device__ inline compressors::changes::Hash sum_of_all_lanes(compressors::changes::Hash hash) {
  return {sum_of_all_lanes<unsigned long long>(hash.sum),
          sum_of_all_lanes<unsigned long long>(hash.products)};
}

}  // namespace tersum::gpu
