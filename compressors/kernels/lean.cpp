#include "compressors/kernels/lean.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <limits>

#include "compressors/wire/payload.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/lean.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
// These must come second.
#include <hwy/highway.h>

#include "compressors/kernels/lean-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace {

using lean::kBlock;
using lean::kWords;
using Floats = hn::CappedTag<float, kWords>;
using Words = hn::RebindToUnsigned<Floats>;
using Integers = hn::RebindToSigned<Floats>;
constexpr Floats kF;
constexpr Words kU;
constexpr Integers kI;
constexpr std::size_t kLanes = hn::MaxLanes(kF), kVectors = kBlock / kLanes;

using Block = std::array<hn::Vec<Floats>, kVectors>;

/// The lowest bits of each code that lie in further words of their own.
template <int kBits>
constexpr int kLowBits = kBits == lean::kWideBits ? 4 : 0;
template <int kBits>
using BlockWords = std::array<std::uint32_t, kLowBits<kBits> == 0 ? kWords : 2 * kWords>;

/// What all blocks of a payload share.
struct Places {
  explicit Places(lean::Seed seed) {
    for (std::uint32_t i = 0; i < kBlock; ++i) draws[i] = seed.of_place(i);
    for (std::size_t i = 0; i < kBlock; ++i) signs[i] = draws[i] & 0x80000000U;
  }
  HWY_INLINE hn::Vec<Floats> with_sign(hn::Vec<Floats> value, std::size_t place) const {
    return hn::Xor(value, hn::BitCast(kF, hn::Load(kU, &signs[place])));
  }
  /// From 1 to below 2.
  HWY_INLINE hn::Vec<Floats> dither(hn::Vec<Words> of_block, std::size_t place) const {
    const auto sum = hn::Add(hn::Load(kU, &draws[place]), of_block);
    return hn::BitCast(kF, hn::OrAnd(hn::Set(kU, lean::kOne), sum, hn::Set(kU, lean::kFraction)));
  }

  alignas(64) std::array<std::uint32_t, kBlock> draws{}, signs{};
};

/// Rotates a block to `y`, and returns the bits of the largest magnitude there.
HWY_INLINE std::uint32_t rotate(const float* x, const Places& places, float* y, bool& has_zeros) {
  Block v;
  auto zeros = hn::FirstN(kF, 0);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    const auto value = hn::LoadU(kF, x + i * kLanes);
    zeros = hn::Or(zeros, hn::Eq(value, hn::Zero(kF)));
    v[i] = mix_lanes(kF, places.with_sign(hn::Mul(value, hn::Set(kF, 1.0F / kBlock)), i * kLanes));
  }
  has_zeros = !hn::AllFalse(kF, zeros);
  mix_vectors<kVectors>(v);
  auto largest = hn::Zero(kI);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    hn::Store(v[i], kF, y + i * kLanes);
    largest = hn::Max(largest, hn::BitCast(kI, hn::Abs(v[i])));
  }
  return static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(kI, largest)));
}

HWY_INLINE std::uint32_t step_of(std::uint32_t largest, bool masked, int bits) {
  if (largest == 0) return 0;
  if (largest >= lean::kNotFinite << 16) return lean::kPoisoned;
  const float exact = std::bit_cast<float>(largest) * lean::inverse_reach(masked ? bits - 1 : bits);
  return lean::step_above(std::bit_cast<std::uint32_t>(exact)) | (masked ? lean::kMasked : 0);
}

/// The words of the rotated block `y`; with kMask also the zeros of `x`.
template <int kBits, bool kMask>
HWY_INLINE void quantise(const float* x, const float* y, float inverse, const Places& places,
                         std::uint32_t of_block, BlockWords<kBits>& words) {
  constexpr int kWidth = kMask ? kBits - 1 : kBits, kLow = kLowBits<kBits>, kHigh = kWidth - kLow;
  const auto rounder = hn::Set(kF, lean::kRounder + lean::centre(kWidth));
  for (std::size_t j = 0; j < kWords; j += kLanes) {
    auto word = hn::Zero(kU), low = word;
    if constexpr (kMask) {
#pragma GCC unroll 8
      for (std::size_t k = 0; k < 8; ++k) {
        const auto zero = hn::Eq(hn::LoadU(kF, x + k * kWords + j), hn::Zero(kF));
        word = hn::Or(word, hn::IfThenElseZero(hn::RebindMask(kU, zero), hn::Set(kU, 1U << k)));
      }
    }
#pragma GCC unroll 8
    for (std::size_t k = 0; k < 8; ++k) {
      const std::size_t place = (7 - k) * kWords + j;
      const auto steps = hn::Mul(hn::Load(kF, y + place), hn::Set(kF, inverse));
      const auto code = hn::BitCast(
          kU, hn::Add(hn::Add(steps, places.dither(hn::Set(kU, of_block), place)), rounder));
      word = hn::OrAnd(hn::ShiftLeft<kHigh>(word), hn::ShiftRight<kLow>(code),
                       hn::Set(kU, (1U << kHigh) - 1));
      low = hn::OrAnd(hn::ShiftLeft<kLow>(low), code, hn::Set(kU, (1U << kLow) - 1));
    }
    hn::StoreU(word, kU, &words[j]);
    if constexpr (kLow != 0) hn::StoreU(low, kU, &words[kWords + j]);
  }
}

/// Words of 24 bits lie as their eight low halves, and then their eight top bytes.
template <int kBits>
HWY_INLINE void store_words(const BlockWords<kBits>& words, std::byte* out) {
  if constexpr (kBits >= 4) {
    store(out, 0, words);
  } else {
    for (std::size_t j = 0; j < kWords; ++j) store(out, j, static_cast<std::uint16_t>(words[j]));
    for (std::size_t j = 0; j < kWords; ++j)
      out[2 * kWords + j] = static_cast<std::byte>(words[j] >> 16);
  }
}

template <int kBits>
HWY_INLINE hn::Vec<Words> load_words(const std::byte* in, std::size_t j) {
  if constexpr (kBits >= 4) {
#if HWY_TARGET == HWY_SCALAR
    return hn::Set(kU, load<std::uint32_t>(in, j));
#else
    const hn::Repartition<std::uint8_t, Words> bytes;
    return hn::BitCast(kU, hn::LoadU(bytes, reinterpret_cast<const std::uint8_t*>(in) + 4 * j));
#endif
  } else {
    alignas(16) std::array<std::uint16_t, kLanes> low;
    alignas(16) std::array<std::uint8_t, kLanes> top;
    hwy::CopyBytes<sizeof(low)>(in + 2 * j, low.data());
    hwy::CopyBytes<sizeof(top)>(in + 2 * kWords + j, top.data());
    const auto tops = hn::PromoteTo(kU, hn::Load(hn::Rebind<std::uint8_t, Words>(), top.data()));
    return hn::Or(hn::PromoteTo(kU, hn::Load(hn::Rebind<std::uint16_t, Words>(), low.data())),
                  hn::ShiftLeft<16>(tops));
  }
}

/// At most kBatch blocks, from the payload's block `block` on. `filled` elements of each are real.
template <int kBits>
void encode_batch(const float* x, std::size_t blocks, std::size_t filled, const Places& places,
                  const lean::Layout& layout, lean::Seed seed, std::size_t block, std::byte* body) {
  alignas(64) std::array<float, kBatch * kBlock> y;
  std::array<std::uint32_t, kBatch> steps;
  std::array<float, kBatch> inverses;
  for (std::size_t b = 0; b < blocks; ++b) {
    const float* const from = x + b * kBlock;
    bool masked = false;
    const std::uint32_t largest = rotate(from, places, &y[b * kBlock], masked);
    if (filled < kBlock) masked = std::find(from, from + filled, 0.0F) != from + filled;
    steps[b] = step_of(largest, masked, kBits);
    inverses[b] =
        1 / std::bit_cast<float>(std::max(steps[b] & ~lean::kMasked, lean::kSmallestStep) << 16);
  }
  std::byte* const words_at = body + block * kWords * kBits;
  std::byte* const steps_at = body + layout.steps_at() + 2 * block;
  for (std::size_t b = 0; b < blocks; ++b) {
    BlockWords<kBits> words{};
    const std::size_t at = b * kBlock;
    const std::uint32_t of_block = seed.of_block(block + b);
    if ((steps[b] & lean::kMasked) != 0)
      quantise<kBits, true>(x + at, &y[at], inverses[b], places, of_block, words);
    else if (steps[b] != 0 && steps[b] != lean::kPoisoned)
      quantise<kBits, false>(x + at, &y[at], inverses[b], places, of_block, words);
    store_words<kBits>(words, words_at + b * kWords * kBits);
    store(steps_at, b, static_cast<std::uint16_t>(steps[b]));
  }
}

template <int kBits, bool kMask>
HWY_INLINE void dequantise(const std::byte* words, float step, const Places& places,
                           std::uint32_t of_block, float* out) {
  constexpr int kWidth = kMask ? kBits - 1 : kBits, kLow = kLowBits<kBits>, kHigh = kWidth - kLow;
  Block v;
  std::array<hn::Vec<Words>, kWords / kLanes> rest, lows;
  for (std::size_t j = 0; j < rest.size(); ++j) {
    rest[j] = load_words<kBits>(words, j * kLanes);
    if constexpr (kLow != 0) lows[j] = load_words<kBits>(words, kWords + j * kLanes);
  }
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    auto& word = rest[i % rest.size()];
    auto code = hn::And(word, hn::Set(kU, (1U << kHigh) - 1));
    word = hn::ShiftRight<kHigh>(word);
    if constexpr (kLow != 0) {
      auto& low = lows[i % lows.size()];
      code = hn::OrAnd(hn::ShiftLeft<kLow>(code), low, hn::Set(kU, (1U << kLow) - 1));
      low = hn::ShiftRight<kLow>(low);
    }
    const auto level =
        hn::ConvertTo(kF, hn::Sub(hn::BitCast(kI, code), hn::Set(kI, lean::centre(kWidth))));
    v[i] = mix_lanes(kF, hn::Sub(level, places.dither(hn::Set(kU, of_block), i * kLanes)));
  }
  mix_vectors<kVectors>(v);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    auto value = places.with_sign(hn::Mul(v[i], hn::Set(kF, step)), i * kLanes);
    if constexpr (kMask) {
      const auto zero = hn::TestBit(rest[i % rest.size()], hn::Set(kU, 1U << (i / rest.size())));
      value = hn::IfThenZeroElse(hn::RebindMask(kF, zero), value);
    }
    hn::StoreU(value, kF, out + i * kLanes);
  }
}

template <int kBits>
HWY_INLINE void decode_block(const std::byte* words, std::uint32_t stored, const Places& places,
                             std::uint32_t of_block, float* out) {
  const std::uint32_t step = stored & ~lean::kMasked;
  if (step == 0 || step >= lean::kNotFinite) {
    std::fill_n(out, kBlock, step == 0 ? 0.0F : std::numeric_limits<float>::quiet_NaN());
    return;
  }
  if (step == stored)
    dequantise<kBits, false>(words, std::bit_cast<float>(step << 16), places, of_block, out);
  else
    dequantise<kBits, true>(words, std::bit_cast<float>(step << 16), places, of_block, out);
  if (step < lean::kHugeStep) return;
  constexpr float kMost = std::numeric_limits<float>::max();
  for (std::size_t i = 0; i < kBlock; ++i) out[i] = std::clamp(out[i], -kMost, kMost);
}

template <int kBits>
void encode_blocks(std::span<const float> input, const kernels::LeanRun& run, std::byte* body) {
  const Places places(run.seed);
  const auto encode = [&](const float* x, std::size_t blocks, std::size_t filled,
                          std::size_t block) HWY_ATTR {
    encode_batch<kBits>(x, blocks, filled, places, run.layout, run.seed, block, body);
  };
  for_each_batch(input, run, encode);
}

template <int kBits>
void decode_blocks(const std::byte* body, const kernels::LeanRun& run, std::span<float> output,
                   bool adds) {
  const Places places(run.seed);
  const std::byte* const steps = body + run.layout.steps_at();
  for_each_block(output, run, adds, [&](std::size_t block, float* out) HWY_ATTR {
    decode_block<kBits>(body + block * kWords * kBits, load<std::uint16_t>(steps, block), places,
                        run.seed.of_block(block), out);
  });
}

}  // namespace

void encode_lean(std::span<const float> input, const kernels::LeanRun& run, std::byte* body) {
  if (run.layout.bits == lean::kWideBits) return encode_blocks<lean::kWideBits>(input, run, body);
  (run.layout.bits == 4 ? encode_blocks<4> : encode_blocks<3>)(input, run, body);
}

void decode_lean(const std::byte* body, const kernels::LeanRun& run, std::span<float> output,
                 bool adds) {
  if (run.layout.bits == lean::kWideBits)
    return decode_blocks<lean::kWideBits>(body, run, output, adds);
  (run.layout.bits == 4 ? decode_blocks<4> : decode_blocks<3>)(body, run, output, adds);
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(encode_lean);
HWY_EXPORT(decode_lean);
}  // namespace

void encode_lean(std::span<const float> input, const LeanRun& run, std::byte* body) {
  HWY_DYNAMIC_DISPATCH(encode_lean)(input, run, body);
}

void decode_lean(const std::byte* body, const LeanRun& run, std::span<float> output, bool adds) {
  HWY_DYNAMIC_DISPATCH(decode_lean)(body, run, output, adds);
}

}  // namespace tersum::compressors::kernels
#endif
