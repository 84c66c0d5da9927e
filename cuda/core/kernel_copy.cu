#include <algorithm>
#include <cstdint>

#include "cuda/core/arch.cuh"
#include "cuda/core/device.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/kernels.hpp"

namespace tersum::gpu {
namespace {

constexpr unsigned kThreads = 512;
constexpr std::size_t kEach = 8;  // words that a thread has under way

/// [words] words, and before and after them a few bytes, fewer than a word each.
template <class Word>
struct Run {
  Word* to;
  const Word* from;
  std::size_t words;
  unsigned before, after;
};

template <class Word>
__host__ __device__ Run<Word> run_of(std::byte* to, const std::byte* from, std::size_t bytes) {
  const std::size_t past = reinterpret_cast<std::uintptr_t>(to) % sizeof(Word);
  const std::size_t gap = (sizeof(Word) - past) % sizeof(Word), before = gap < bytes ? gap : bytes;
  const std::size_t words = (bytes - before) / sizeof(Word);
  return {reinterpret_cast<Word*>(to + before), reinterpret_cast<const Word*>(from + before), words,
          static_cast<unsigned>(before),
          static_cast<unsigned>(bytes - before - words * sizeof(Word))};
}

/// The part of thread `i` in a copy that `stride` threads make together.
template <class Word>
__device__ void copy_run(const Run<Word>& run, std::size_t i, std::size_t stride) {
  if (i < run.before + run.after) {
    auto* const to = reinterpret_cast<std::byte*>(run.to);
    auto* const from = reinterpret_cast<const std::byte*>(run.from);
    std::ptrdiff_t at = static_cast<std::ptrdiff_t>(i) - run.before;
    if (at >= 0) at += static_cast<std::ptrdiff_t>(run.words * sizeof(Word));
    to[at] = from[at];
  }
  for (; i + (kEach - 1) * stride < run.words; i += kEach * stride) {
    Word words[kEach];
#pragma unroll
    for (std::size_t k = 0; k < kEach; ++k) words[k] = __ldcs(run.from + i + k * stride);
#pragma unroll
    for (std::size_t k = 0; k < kEach; ++k) __stcs(run.to + i + k * stride, words[k]);
  }
  for (; i < run.words; i += stride) __stcs(run.to + i, __ldcs(run.from + i));
}

template <class Word>
__global__ __launch_bounds__(kThreads) void copy_words(Run<Word> run) {
  copy_run(run, std::size_t{blockIdx.x} * kThreads + threadIdx.x,
           std::size_t{gridDim.x} * kThreads);
}

template <class Word>
void launch_copy(StreamView stream, std::byte* to, const std::byte* from, std::size_t bytes,
                 unsigned most_blocks) {
  const Run<Word> run = run_of<Word>(to, from, bytes);
  constexpr std::size_t kBlockWords = kThreads * kEach;
  const std::size_t blocks = (run.words + kBlockWords - 1) / kBlockWords;
  copy_words<<<static_cast<unsigned>(std::clamp<std::size_t>(blocks, 1, most_blocks)), kThreads, 0,
               stream.get()>>>(run);
  check_launch("copy_words");
}

__device__ void copy_in_block(std::byte* to, const std::byte* from, std::size_t bytes) {
  const std::uintptr_t apart =
      reinterpret_cast<std::uintptr_t>(to) ^ reinterpret_cast<std::uintptr_t>(from);
  const unsigned i = threadIdx.x;
  if (apart % 16 == 0) return copy_run(run_of<uint4>(to, from, bytes), i, kThreads);
  if (apart % 8 == 0) return copy_run(run_of<uint2>(to, from, bytes), i, kThreads);
  if (apart % 4 == 0) return copy_run(run_of<std::uint32_t>(to, from, bytes), i, kThreads);
  if (apart % 2 == 0) return copy_run(run_of<std::uint16_t>(to, from, bytes), i, kThreads);
  copy_run(run_of<std::uint8_t>(to, from, bytes), i, kThreads);
}

constexpr std::size_t kStepBytes = kThreads * kEach * sizeof(uint4);

/// Each copy has `steps`. A block takes consecutive steps, so it reads the ends of few copies.
__global__ __launch_bounds__(kThreads) void copy_all(const CopyEnds* copies, std::size_t count,
                                                     std::size_t bytes, std::size_t steps) {
  __shared__ CopyEnds shared_ends;
  const std::size_t end = count * steps * (blockIdx.x + 1) / gridDim.x;
  for (std::size_t step = count * steps * blockIdx.x / gridDim.x; step < end;) {
    const std::size_t copy = step / steps, at = step % steps * kStepBytes;
    if (threadIdx.x == 0) shared_ends = copies[copy];
    __syncthreads();
    const CopyEnds ends = shared_ends;
    __syncthreads();
    const std::size_t most = (end - step) * kStepBytes;
    copy_in_block(ends.to + at, ends.from + at, bytes - at < most ? bytes - at : most);
    step = (copy + 1) * steps;
  }
}

__global__ __launch_bounds__(kThreads) void copy_rows(std::byte* to, const std::byte* from,
                                                      std::size_t bytes, std::size_t stride) {
  copy_in_block(to + blockIdx.x * bytes, from + blockIdx.x * stride, bytes);
}

}  // namespace

void copy_by_kernel(StreamView stream, void* to, const void* from, std::size_t bytes,
                    unsigned most_blocks) {
  if (bytes == 0) return;
  auto* const target = static_cast<std::byte*>(to);
  const auto* const source = static_cast<const std::byte*>(from);
  const std::uintptr_t apart =
      reinterpret_cast<std::uintptr_t>(to) ^ reinterpret_cast<std::uintptr_t>(from);
  if (apart % 16 == 0) return launch_copy<uint4>(stream, target, source, bytes, most_blocks);
  if (apart % 8 == 0) return launch_copy<uint2>(stream, target, source, bytes, most_blocks);
  if (apart % 4 == 0) return launch_copy<std::uint32_t>(stream, target, source, bytes, most_blocks);
  if (apart % 2 == 0) return launch_copy<std::uint16_t>(stream, target, source, bytes, most_blocks);
  launch_copy<std::uint8_t>(stream, target, source, bytes, most_blocks);
}

void copy_all_by_kernel(StreamView stream, const CopyEnds* copies, std::size_t count,
                        std::size_t bytes, unsigned most_blocks) {
  const std::size_t steps = (bytes + kStepBytes - 1) / kStepBytes;
  const auto blocks = static_cast<unsigned>(std::min<std::size_t>(count * steps, most_blocks));
  if (blocks == 0) return;
  copy_all<<<blocks, kThreads, 0, stream.get()>>>(copies, count, bytes, steps);
  check_launch("copy_all");
}

void copy_rows_by_kernel(StreamView stream, void* to, const void* from, std::size_t bytes,
                         std::size_t rows, std::size_t stride) {
  if (bytes == 0 || rows == 0) return;
  copy_rows<<<static_cast<unsigned>(rows), kThreads, 0, stream.get()>>>(
      static_cast<std::byte*>(to), static_cast<const std::byte*>(from), bytes, stride);
  check_launch("copy_rows");
}

std::vector<int> built_capabilities() {  // here, because only nvcc knows them
  std::vector<int> capabilities{TERSUM_CUDA_ARCH_LIST};
  for (int& capability : capabilities) capability /= 10;
  return capabilities;
}

const void* kernel_copy_kernel() {
  return reinterpret_cast<const void*>(&copy_words<uint4>);
}

}  // namespace tersum::gpu
