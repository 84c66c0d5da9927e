// What the kernels of all widths of `lean` share: the butterflies, and the walks over the blocks.
// It is included once for every instruction set, as Highway's foreach_target asks.
#if defined(TERSUM_COMPRESSORS_LEAN_INL_HPP) == defined(HWY_TARGET_TOGGLE)
#ifdef TERSUM_COMPRESSORS_LEAN_INL_HPP
#undef TERSUM_COMPRESSORS_LEAN_INL_HPP
#else
#define TERSUM_COMPRESSORS_LEAN_INL_HPP
#endif

#include <hwy/cache_control.h>
#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>

#include "compressors/kernels/lean.hpp"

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

/// Goes through the factors of the columns, block by block.
class BlockFactors {
 public:
  explicit BlockFactors(const kernels::LeanRun& run)
      : factors_(run.factors),
        columns_(std::max<std::size_t>(run.layout.columns, 1)),
        step_(lean::kBlock % columns_),
        column_(run.first % columns_) {}

  HWY_INLINE const float* next() {
    const float* const own = factors_ + column_;
    column_ += step_;
    if (column_ >= columns_) column_ -= columns_;
    return own;
  }

 private:
  const float* factors_;
  std::size_t columns_, step_, column_;
};

/// Asks the caches for the block that begins `distance` elements behind `x`. That need not exist.
HWY_INLINE void fetch_block(const float* x, std::size_t distance) {
  constexpr std::size_t kLineBytes = 64;
  const std::uintptr_t first = std::bit_cast<std::uintptr_t>(x) + distance * sizeof(float);
#pragma GCC unroll 4
  for (std::size_t line = 0; line < lean::kBlock * sizeof(float); line += kLineBytes)
    hwy::Prefetch(std::bit_cast<const float*>(first + line));
}

/// Sets out = x * factors for one block, or with kAdds adds that to `out`. Null factors are 1.
template <bool kAdds>
HWY_INLINE void scale_block(const float* x, const float* factors, float* out) {
  const hn::CappedTag<float, 16> d;
#pragma GCC unroll 8
  for (std::size_t i = 0; i < lean::kBlock; i += hn::MaxLanes(d)) {
    auto value = hn::LoadU(d, x + i);
    if (factors != nullptr) value = hn::Mul(value, hn::LoadU(d, factors + i));
    hn::StoreU(kAdds ? hn::Add(hn::LoadU(d, out + i), value) : value, d, out + i);
  }
}

/// Calls encode(x, blocks, filled, first) for at most kBatch blocks at `x`, which are scaled and
/// begin with block `first` of the payload. A short last block comes alone, with `filled` real
/// elements and then zeros.
template <class Encode>
HWY_INLINE void for_each_batch(std::span<const float> input, const kernels::LeanRun& run,
                               const Encode& encode) {
  using lean::kBlock;
  alignas(64) std::array<float, kBatch * kBlock> scaled;
  BlockFactors factors(run);
  for (std::size_t at = 0; at < input.size();) {
    const float* x = &input[at];
    const std::size_t filled = std::min(kBlock, input.size() - at),
                      blocks = std::clamp<std::size_t>((input.size() - at) / kBlock, 1, kBatch);
    if (filled < kBlock) {
      std::fill(std::copy_n(x, filled, scaled.begin()), scaled.begin() + kBlock, 0.0F);
      x = scaled.data();
    }
    if (run.factors != nullptr) {
      for (std::size_t b = 0; b < blocks; ++b) {
        fetch_block(&input[at + b * kBlock], input.size());  // for the sums of the next tile
        scale_block<false>(x + b * kBlock, factors.next(), &scaled[b * kBlock]);
      }
      x = scaled.data();
    }
    encode(x, blocks, filled, (run.first + at) / kBlock);
    at += blocks * kBlock;
  }
}

/// Calls decode(index, out) for each block of `output`, with its index in the payload and room for
/// a whole block. It scales that back, and with `adds` adds it to what `output` has.
template <class Decode>
HWY_INLINE void for_each_block(std::span<float> output, const kernels::LeanRun& run, bool adds,
                               const Decode& decode) {
  using lean::kBlock;
  alignas(64) std::array<float, kBlock> decoded, last{};
  BlockFactors factors(run);
  const bool is_plain = !adds && run.factors == nullptr;
  for (std::size_t at = 0; at < output.size(); at += kBlock) {
    const std::size_t left = output.size() - at;
    float* const out = left < kBlock ? last.data() : &output[at];
    if (left < kBlock && adds) std::copy_n(&output[at], left, out);
    decode((run.first + at) / kBlock, is_plain ? out : decoded.data());
    if (adds)
      scale_block<true>(decoded.data(), run.factors != nullptr ? factors.next() : nullptr, out);
    else if (!is_plain)
      scale_block<false>(decoded.data(), factors.next(), out);
    if (left < kBlock) std::copy_n(out, left, &output[at]);
  }
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
