// Each block takes one range of the bytes that were sent, and the tensors that overlap it.
#include <algorithm>
#include <cstdint>

#include "cuda/compressors/codec.cuh"
#include "cuda/core/error.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/delta/comparison.hpp"

namespace tersum::gpu {
namespace {

using Cast = SentTensor::Cast;

constexpr unsigned kThreads = 512;
/// Each block reads its tensors' entries over PCIe, so there are not many blocks.
constexpr std::size_t kLeastBlockBytes = 256 << 10, kMostBlocks = 512;

__device__ bool are_aligned(const void* first, const void* second) {
  return (reinterpret_cast<std::uintptr_t>(first) | reinterpret_cast<std::uintptr_t>(second)) %
             sizeof(uint4) ==
         0;
}

__device__ unsigned flipped_bits(uint4 a, uint4 b) {
  return (a.x ^ b.x) | (a.y ^ b.y) | (a.z ^ b.z) | (a.w ^ b.w);
}

__device__ unsigned rounded(float value, Cast cast) {
  return cast == Cast::ToFloat16 ? half_of(value) : bfloat_of(value);
}

/// Returns zero if this thread's share of `count` bytes is equal.
__device__ unsigned compare_bytes(const std::byte* sent, const std::byte* data, std::size_t count) {
  const std::size_t vectors = are_aligned(sent, data) ? count / sizeof(uint4) : 0;
  unsigned flipped = 0;
#pragma unroll 4
  for (std::size_t i = threadIdx.x; i < vectors; i += kThreads)
    flipped |= flipped_bits(__ldcs(reinterpret_cast<const uint4*>(sent) + i),
                            __ldcs(reinterpret_cast<const uint4*>(data) + i));
#pragma unroll 8
  for (std::size_t i = vectors * sizeof(uint4) + threadIdx.x; i < count; i += kThreads)
    flipped |= static_cast<unsigned>(sent[i] ^ data[i]);
  return flipped;
}

/// The same for `count` values that were rounded to 16 bits.
__device__ unsigned compare_rounded(const std::byte* sent, const float* values, std::size_t count,
                                    Cast cast) {
  constexpr unsigned kVectorValues = sizeof(uint4) / 2;
  const std::size_t vectors = are_aligned(sent, values) ? count / kVectorValues : 0;
  const auto pair = [cast](float low, float high) {
    return rounded(low, cast) | rounded(high, cast) << 16;
  };
  unsigned flipped = 0;
#pragma unroll 2
  for (std::size_t i = threadIdx.x; i < vectors; i += kThreads) {
    const float4 a = __ldcs(reinterpret_cast<const float4*>(values) + 2 * i);
    const float4 b = __ldcs(reinterpret_cast<const float4*>(values) + 2 * i + 1);
    flipped |= flipped_bits(__ldcs(reinterpret_cast<const uint4*>(sent) + i),
                            uint4{pair(a.x, a.y), pair(a.z, a.w), pair(b.x, b.y), pair(b.z, b.w)});
  }
#pragma unroll 4
  for (std::size_t i = vectors * kVectorValues + threadIdx.x; i < count; i += kThreads) {
    const unsigned bits =
        static_cast<unsigned>(sent[2 * i]) | static_cast<unsigned>(sent[2 * i + 1]) << 8;
    flipped |= bits ^ rounded(values[i], cast);
  }
  return flipped;
}

/// Returns the first tensor that ends behind byte `at`.
__device__ unsigned tensor_at(const SentTensor* tensors, unsigned count, std::size_t at) {
  unsigned low = 0, high = count - 1;
  while (low < high) {
    const unsigned middle = (low + high) / 2;
    if (tensors[middle].end > at)
      high = middle;
    else
      low = middle + 1;
  }
  return low;
}

__global__ __launch_bounds__(kThreads) void comparison_kernel(const std::byte* sent,
                                                              std::size_t bytes,
                                                              std::size_t block_bytes,
                                                              const SentTensor* tensors,
                                                              unsigned count, Inequality* result) {
  extern __shared__ uint4 memory[];
  SentTensor& tensor = *reinterpret_cast<SentTensor*>(memory);
  const std::size_t begin = blockIdx.x * block_bytes;
  const std::size_t end = begin + block_bytes < bytes ? begin + block_bytes : bytes;
  unsigned next = threadIdx.x == 0 ? tensor_at(tensors, count, begin) : 0, flipped = 0;
  for (std::size_t at = begin; at < end;) {
    __syncthreads();
    if (threadIdx.x == 0) tensor = tensors[next++];
    __syncthreads();
    const std::size_t from = at - tensor.begin;
    at = tensor.end < end ? tensor.end : end;
    const std::size_t to = at - tensor.begin;
    const std::byte* const own = sent + tensor.begin;
    // A value that lies across the end of a range belongs to the next one.
    flipped |= tensor.cast == Cast::None
                   ? compare_bytes(own + from, tensor.data + from, to - from)
                   : compare_rounded(own + from / 2 * 2,
                                     reinterpret_cast<const float*>(tensor.data) + from / 2,
                                     to / 2 - from / 2, tensor.cast);
  }
  if (__syncthreads_or(flipped != 0) != 0 && threadIdx.x == 0)
    __stcs(reinterpret_cast<uint4*>(result), uint4{1, 1, 1, 1});
}

}  // namespace

void compare_with_sent(StreamView stream, const std::byte* sent, std::size_t bytes,
                       const SentTensor* tensors, std::size_t count, Inequality* result) {
  if (bytes == 0) return;
  const std::size_t units = (bytes + kLeastBlockBytes - 1) / kLeastBlockBytes;
  const std::size_t block_bytes = (units + kMostBlocks - 1) / kMostBlocks * kLeastBlockBytes;
  const auto blocks = static_cast<unsigned>((bytes + block_bytes - 1) / block_bytes);
  comparison_kernel<<<blocks, kThreads, sizeof(SentTensor), stream.get()>>>(
      sent, bytes, block_bytes, tensors, static_cast<unsigned>(count), result);
  check_launch("comparison_kernel");
}

void load_comparison_kernel() {
  load_module(reinterpret_cast<const void*>(&comparison_kernel));
}

}  // namespace tersum::gpu
