// Twin of compressors/state/small_residual.cpp: the residual of "+ef=int8", block by block.
#pragma once

#include "cuda/twins/numbers.cuh"

namespace tersum::gpu::twins {

/// The codes of 32 elements, and the power of two that they share.
struct SmallBlock {
  static constexpr std::size_t kCount = 32;

  /// Of the first `count` of `values`, which are finite. `first`: the element of `draws` with which
  /// the block begins.
  TERSUM_PASS static SmallBlock of(const float (&values)[kCount], std::size_t count, Draws draws,
                                   std::size_t first) {
    std::uint32_t largest = 0;
    for (std::size_t j = 0; j < kCount; ++j)
      if (j < count && magnitude_of(values[j]) > largest) largest = magnitude_of(values[j]);
    SmallBlock block{};
    block.exponent = clamped<std::uint32_t>((largest + 0x1ffffu) >> 23, 7, 255) - 6;
    for (std::size_t j = 0; j < kCount; ++j)
      if (j < count)
        block.codes[j] =
            static_cast<std::int8_t>(floorf(values[j] / block.unit() + draws.part(first + j)));
    return block;
  }

  TERSUM_PASS float unit() const { return float_of(exponent << 23); }
  TERSUM_PASS float at(std::size_t j) const { return static_cast<float>(codes[j]) * unit(); }

  std::int8_t codes[kCount];
  std::uint32_t exponent;
};

}  // namespace tersum::gpu::twins
