// CUB's prefix sums over numbers that a function computes. As in core/algorithms.cuh, nothing allocates or
// waits, and the kernels belong to the module of the source file that calls them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cub/device/device_scan.cuh>
#include <iterator>
#include <span>

#include "cuda/core/error.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// An iterator over function(0), function(1), ...
template <class Function>
struct Tabulated {
  using iterator_category = std::random_access_iterator_tag;
  using value_type = std::uint64_t;
  using difference_type = std::ptrdiff_t;
  using pointer = value_type*;
  using reference = typename Function::Result;

  __host__ __device__ reference operator[](difference_type i) const {
    return function(static_cast<std::size_t>(first + i));
  }
  __host__ __device__ reference operator*() const { return (*this)[0]; }
  __host__ __device__ Tabulated operator+(difference_type i) const { return {function, first + i}; }
  __host__ __device__ Tabulated& operator+=(difference_type i) { return first += i, *this; }
  __host__ __device__ Tabulated& operator++() { return *this += 1; }

  Function function;
  difference_type first = 0;
};

template <class Scan>
struct TermsOfScan {
  using Result = std::uint64_t;
  __host__ __device__ Result operator()(std::size_t i) const { return scan.term(i); }
  Scan scan;
};

template <class Scan>
struct PlacesOfScan {
  struct Result {
    __host__ __device__ const Result& operator=(std::uint64_t sum) const {
      return scan.take(i, sum), *this;
    }
    Scan scan;
    std::size_t i;
  };
  __host__ __device__ Result operator()(std::size_t i) const { return {scan, i}; }
  Scan scan;
};

/// Calls scan.take(i, the sum of scan.term(j) over all j < i) for all i < count, in any order. `room` is
/// device memory: CUB needs 16 bytes for each tile of a thousand elements or more.
template <class Scan>
void scan_indices(StreamView stream, std::uint32_t count, const Scan& scan,
                  std::span<std::byte> room) {
#if CUB_VERSION < 200800  // It counts in int.
  if (count > INT32_MAX)
    throw Error(Code::Unsupported,
                "a gradient has 2^31 elements or more; cut it, or build with CUDA 12.9 or newer");
#endif
  std::size_t bytes = room.size();
  check(cub::DeviceScan::ExclusiveSum(room.data(), bytes, Tabulated<TermsOfScan<Scan>>{{scan}},
                                      Tabulated<PlacesOfScan<Scan>>{{scan}}, count, stream.get()),
        "cub::DeviceScan::ExclusiveSum");
}

}  // namespace tersum::gpu
