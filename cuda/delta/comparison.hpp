// The kernel that checks whether tensors still have the bits that an all-gather has sent of them.
#pragma once

#include <cstddef>
#include <cstdint>

#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// One tensor in device memory, which is not empty, and its place among the bytes that were sent.
struct alignas(16) SentTensor {
  /// How its elements became these bytes. Casts are from fp32, and round to nearest even.
  enum class Cast : std::uint32_t { None, ToFloat16, ToBFloat16 };

  std::uint64_t begin = 0, end = 0;
  const std::byte* data = nullptr;
  Cast cast = Cast::None;
};

/// The result of a comparison. It must be zero before, and stays so if all bits are equal.
struct alignas(16) Inequality {
  std::uint32_t words[4]{};

  bool is_found() const noexcept { return words[0] != 0; }
};

/// Compares sent[bytes] with `count` tensors, which cover it in order. `tensors` and `result` lie in
/// pinned or device memory, and must stay until the kernel has ended. The data may have any
/// alignment. Puts one kernel into `stream`; 0 bytes: none.
void compare_with_sent(StreamView stream, const std::byte* sent, std::size_t bytes,
                       const SentTensor* tensors, std::size_t count, Inequality* result);

/// Loads that kernel onto the current device. It may block; see load_kernels().
void load_comparison_kernel();

}  // namespace tersum::gpu
