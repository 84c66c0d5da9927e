// What the kernels of all widths of `lean` share: the butterflies, and the walks over the blocks.
// It is included once for every instruction set, as Highway's foreach_target asks.
#if defined(TERSUM_COMPRESSORS_LEAN_INL_HPP) == defined(HWY_TARGET_TOGGLE)
#ifdef TERSUM_COMPRESSORS_LEAN_INL_HPP
#undef TERSUM_COMPRESSORS_LEAN_INL_HPP
#else
#define TERSUM_COMPRESSORS_LEAN_INL_HPP
#endif

#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <span>

#include "compressors/wire/lean_format.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

/// For each of 16 lanes: 1 if it is the lower one of its butterfly, and else -1.
template <std::size_t kDistance>
alignas(64) inline constexpr std::array<float, 16> kButterflySigns = [] {
  std::array<float, 16> signs{};
  for (std::size_t i = 0; i < signs.size(); ++i) signs[i] = (i & kDistance) == 0 ? 1 : -1;
  return signs;
}();

/// The butterflies between a vector's lanes, of which there are at most 16. Products with 1 and -1
/// are exact, so fusing them is harmless.
template <class D>
HWY_INLINE hn::Vec<D> mix_lanes([[maybe_unused]] D d, hn::Vec<D> v) {
#if HWY_TARGET != HWY_SCALAR
  constexpr std::size_t kCount = hn::MaxLanes(D());
  v = hn::MulAdd(v, hn::Load(d, kButterflySigns<1>.data()), hn::Shuffle2301(v));
  v = hn::MulAdd(v, hn::Load(d, kButterflySigns<2>.data()), hn::Shuffle1032(v));
  if constexpr (kCount == 16)
    v = hn::MulAdd(v, hn::Load(d, kButterflySigns<4>.data()), SwapAdjacentBlocks(v));
  if constexpr (kCount >= 8)
    v = hn::MulAdd(v, hn::Load(d, kButterflySigns<kCount / 2>.data()),
                   hn::ConcatLowerUpper(d, v, v));
#endif
  return v;
}

/// The butterflies between vectors, at the distances from kDistance to below kEnd.
template <std::size_t kEnd, std::size_t kDistance = 1, class Vector, std::size_t kCount>
HWY_INLINE void mix_vectors(std::array<Vector, kCount>& v) {
  if constexpr (kDistance < kEnd) {
#pragma GCC unroll 8
    for (std::size_t pair = 0; pair < kCount / 2; ++pair) {
      const std::size_t low = pair / kDistance * 2 * kDistance + pair % kDistance;
      const auto a = v[low], b = v[low + kDistance];
      v[low] = hn::Add(a, b);
      v[low + kDistance] = hn::Sub(a, b);
    }
    mix_vectors<kEnd, 2 * kDistance>(v);
  }
}

/// Blocks that go through each phase of encoding together. A phase is a long chain of operations
/// that wait for each other, and so those of several blocks go side by side.
inline constexpr std::size_t kBatch = 8;

/// Calls encode(x, blocks, filled, first) for at most kBatch blocks at `x`, which begin with block
/// `first` of `input`. A short last block comes alone, with `filled` real elements and then zeros.
template <class Encode>
HWY_INLINE void for_each_batch(std::span<const float> input, const Encode& encode) {
  using lean::kBlock;
  const std::size_t whole = input.size() / kBlock, filled = input.size() % kBlock;
  for (std::size_t b = 0; b < whole; b += kBatch)
    encode(&input[b * kBlock], std::min(kBatch, whole - b), kBlock, b);
  if (filled == 0) return;
  std::array<float, kBlock> last{};
  std::ranges::copy(input.last(filled), last.begin());
  encode(last.data(), 1, filled, whole);
}

/// Calls decode(index, out) for each block of `output`. `out` always has room for a whole block.
template <class Decode>
HWY_INLINE void for_each_block(std::span<float> output, const Decode& decode) {
  using lean::kBlock;
  std::array<float, kBlock> last;
  for (std::size_t at = 0; at < output.size(); at += kBlock) {
    const bool is_short = output.size() - at < kBlock;
    decode(at / kBlock, is_short ? last.data() : &output[at]);
    if (is_short) std::copy_n(last.begin(), output.size() - at, &output[at]);
  }
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
