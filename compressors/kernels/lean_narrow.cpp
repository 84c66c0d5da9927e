// The blocks of `lean` with 1 or 2 bits.
#include "compressors/wire/lean_narrow.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <limits>

#include "compressors/kernels/lean.hpp"
#include "compressors/wire/payload.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/lean_narrow.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
// These must come second.
#include <hwy/highway.h>

#include "compressors/kernels/lean-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace {

namespace narrow = lean::narrow;
using lean::kBlock;

/// A block's sum adds up each of so many columns first, and then the columns in pairs.
constexpr std::size_t kColumns = 16;
using Floats = hn::CappedTag<float, kColumns>;
using Integers = hn::RebindToSigned<Floats>;
using Vector = hn::Vec<Floats>;
constexpr Floats kF;
constexpr Integers kI;
constexpr std::size_t kLanes = hn::MaxLanes(kF), kVectors = kBlock / kLanes, kHalf = kBlock / 2;

using Block = std::array<Vector, kVectors>;

/// Returns the bits of a plane that belong to vector `i`, as a mask.
HWY_INLINE hn::Mask<Floats> mask_of(std::uint64_t plane, std::size_t i) {
  const auto bytes = std::bit_cast<std::array<std::uint8_t, 8>>(plane >> i * kLanes);
  return hn::LoadMaskBits(kF, bytes.data());
}

/// Returns the mask of vector `i` as its bits of a plane.
HWY_INLINE std::uint64_t plane_of(hn::Mask<Floats> mask, std::size_t i) {
  std::array<std::uint8_t, 8> bytes;
  hn::StoreMaskBits(kF, mask, bytes.data());
  std::conditional_t<(kLanes > 8), std::uint16_t, std::uint8_t> bits = 0;
  hwy::CopyBytes<sizeof(bits)>(bytes.data(), &bits);
  return std::uint64_t{bits} << i * kLanes;
}

/// Adds up a block, in the same order on every instruction set.
HWY_INLINE float sum_of(const Block& terms) {
  std::array<Vector, kColumns / kLanes> columns;
#pragma GCC unroll 16
  for (std::size_t j = 0; j < columns.size(); ++j) {
    Vector sum = terms[j];
#pragma GCC unroll 4
    for (std::size_t i = j + columns.size(); i < kVectors; i += columns.size())
      sum = hn::Add(sum, terms[i]);
    columns[j] = mix_lanes(kF, sum);
  }
  mix_vectors<kColumns / kLanes>(columns);
  return hn::GetLane(columns[0]);
}

/// The Hadamard transform of each run of kCount places.
template <std::size_t kCount>
HWY_INLINE void hadamard(Block& v) {
#pragma GCC unroll 16
  for (Vector& one : v) one = mix_lanes(kF, one);
  mix_vectors<kCount / kLanes>(v);
}

HWY_INLINE void negate(Block& v, std::uint64_t places) {
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i)
    v[i] = hn::IfThenElse(mask_of(places, i), hn::Neg(v[i]), v[i]);
}

HWY_INLINE void clear(Block& v, std::uint64_t places) {
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) v[i] = hn::IfThenZeroElse(mask_of(places, i), v[i]);
}

/// The part of the rotation that all blocks of a payload share.
class Places {
 public:
  explicit Places(lean::Seed seed) {
    alignas(64) std::array<std::uint32_t, kBlock> draws;
    for (std::uint32_t i = 0; i < kBlock; ++i) draws[i] = seed.of_place(i);
    for (std::size_t i = 0; i < kBlock; ++i)
      signs_[i] = std::bit_cast<float>(draws[i] & 0x80000000U);
    for (std::size_t i = 0; i < kHalf; ++i) {
      const narrow::Turn turn = narrow::Turn::of(draws[i]);
      cosines_[i] = turn.cosine;
      sines_[i] = turn.sine;
    }
  }

  /// Multiplies each place by `factor`, with its sign.
  HWY_INLINE void scale(Block& v, float factor) const {
#pragma GCC unroll 16
    for (std::size_t i = 0; i < kVectors; ++i)
      v[i] = hn::Mul(v[i], hn::Xor(hn::Set(kF, factor), hn::Load(kF, &signs_[i * kLanes])));
  }

  /// Turns each pair of places i and i + 32, forwards or back.
  template <bool kBack>
  HWY_INLINE void turn(Block& v) const {
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kVectors / 2; ++i) {
      const Vector c = hn::Load(kF, &cosines_[i * kLanes]), s = hn::Load(kF, &sines_[i * kLanes]);
      Vector& first = v[kBack ? i + kVectors / 2 : i];
      Vector& second = v[kBack ? i : i + kVectors / 2];
      const Vector a = first, b = second;
      first = hn::Add(hn::Mul(c, a), hn::Mul(s, b));
      second = hn::Sub(hn::Mul(c, b), hn::Mul(s, a));
    }
  }

 private:
  alignas(64) std::array<float, kBlock> signs_{};
  alignas(64) std::array<float, kHalf> cosines_{}, sines_{};
};

HWY_INLINE Block load_block(const float* x) {
  Block v;
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) v[i] = hn::LoadU(kF, x + i * kLanes);
  return v;
}

/// What the phases of encoding know of a block.
struct Progress {
  Block y;
  narrow::Draws draws;
  narrow::Zeros zeros;
  /// The bits of the largest magnitude. Nothing more is set unless has_code().
  std::uint32_t largest;
  float squares;

  bool has_code() const { return largest != 0 && largest < narrow::kNotFinite << 16; }
};

/// Finds a block's largest magnitude and its zeros. `real` has a bit for each element that is no
/// padding.
template <int kBits>
HWY_INLINE void inspect(const float* x, std::uint64_t real, Progress& block) {
  const Block v = load_block(x);
  auto largest = hn::Zero(kI);
  auto any_zero = hn::FirstN(kF, 0);
#pragma GCC unroll 16
  for (const Vector& one : v) {
    largest = hn::Max(largest, hn::BitCast(kI, hn::Abs(one)));
    any_zero = hn::Or(any_zero, hn::Eq(one, hn::Zero(kF)));
  }
  block.largest = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(kI, largest)));
  block.zeros = {};
  if (hn::AllFalse(kF, any_zero) || !block.has_code()) return;
  std::uint64_t zeros = 0;
  for (std::size_t i = 0; i < kVectors; ++i) zeros |= plane_of(hn::Eq(v[i], hn::Zero(kF)), i);
  if ((zeros & real) != 0) block.zeros = narrow::Zeros::describe(zeros & real, kBits, block.draws);
}

template <int kBits>
HWY_INLINE void rotate(const float* x, const Places& places, Progress& block) {
  Block v = load_block(x);
  if (block.zeros.sends_half(kBits)) clear(v, block.zeros.cleared);
  places.scale(v, std::bit_cast<float>(narrow::Unit::of(block.largest).inverse));
  hadamard<kHalf>(v);
  places.turn<false>(v);
  negate(v, block.draws.signs);
  hadamard<kBlock>(v);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    block.y[i] = v[i];
    v[i] = hn::Mul(v[i], v[i]);
  }
  block.squares = sum_of(v);
}

/// Returns the magnitudes of the levels of vector `i`.
template <int kBits>
HWY_INLINE Vector levels_of(hn::Mask<Floats> large, std::uint64_t taken, std::size_t i) {
  const Vector usual =
      kBits == 1 ? hn::Set(kF, 1)
                 : hn::IfThenElse(large, hn::Set(kF, narrow::kLarge), hn::Set(kF, narrow::kSmall));
  if (taken == 0) return usual;
  return hn::IfThenElse(mask_of(taken, i), hn::Set(kF, kBits == 1 ? 0 : narrow::kMiddle), usual);
}

/// Writes the planes of a rotated block, and returns its stored step.
template <int kBits>
HWY_INLINE std::uint32_t quantise(const Progress& block, const narrow::Zeros& zeros,
                                  std::array<std::uint64_t, kBits>& planes) {
  const Vector limit = hn::Set(kF, block.squares * narrow::kLargeShare);
  Block products;
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    const Vector y = block.y[i];
    const auto large = hn::Gt(hn::Mul(y, y), limit);
    planes[0] |= plane_of(hn::Lt(y, hn::Zero(kF)), i);
    if constexpr (kBits == 2) planes[1] |= plane_of(large, i);
    products[i] = hn::Mul(hn::Abs(y), levels_of<kBits>(large, zeros.taken, i));
  }
  planes.back() = (planes.back() & ~zeros.taken) | zeros.description;
  const float step =
      narrow::unbiased_step(block.squares, sum_of(products), zeros.sends_half(kBits)) *
      std::bit_cast<float>(narrow::Unit::of(block.largest).size);
  return narrow::stored_step(std::bit_cast<std::uint32_t>(step), zeros.flags, block.draws);
}

/// Encodes at most kBatch blocks, which are the payload's blocks from `first` on.
template <int kBits>
void encode_batch(const float* x, std::size_t blocks, std::uint64_t real, const Places& places,
                  const lean::Layout& layout, lean::Seed seed, std::size_t first, std::byte* body) {
  std::array<Progress, kBatch> all;
  for (std::size_t b = 0; b < blocks; ++b) {
    all[b].draws = narrow::Draws::of(seed, first + b);
    inspect<kBits>(x + b * kBlock, real, all[b]);
  }
  for (std::size_t b = 0; b < blocks; ++b)
    if (all[b].has_code()) rotate<kBits>(x + b * kBlock, places, all[b]);
  std::byte* const steps = body + layout.metadata_at();
  for (std::size_t b = 0; b < blocks; ++b) {
    std::array<std::uint64_t, kBits> planes{};
    std::uint32_t stored = all[b].largest == 0 ? 0 : narrow::kPoisoned;
    if (all[b].zeros.flags != 0)
      stored = quantise<kBits>(all[b], all[b].zeros, planes);
    else if (all[b].has_code())
      stored = quantise<kBits>(all[b], {}, planes);
    store(body, first + b, planes);
    store(steps, first + b, static_cast<std::uint16_t>(stored));
  }
}

template <int kBits>
HWY_INLINE void dequantise(const std::array<std::uint64_t, kBits>& planes, float step,
                           const narrow::Zeros& zeros, const narrow::Draws& draws,
                           const Places& places, float* out) {
  Block v;
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i)
    v[i] = levels_of<kBits>(mask_of(planes.back(), i), zeros.taken, i);
  negate(v, planes[0]);
  hadamard<kBlock>(v);
  negate(v, draws.signs);
  places.turn<true>(v);
  hadamard<kHalf>(v);
  places.scale(v, step);
  if (zeros.cleared != 0) clear(v, zeros.cleared);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) hn::StoreU(v[i], kF, out + i * kLanes);
}

template <int kBits>
HWY_INLINE void decode_block(const std::array<std::uint64_t, kBits>& planes, std::uint32_t stored,
                             const narrow::Draws& draws, const Places& places, float* out) {
  const std::uint32_t step = narrow::step_of(stored);
  if (step == 0 || step >= narrow::kNotFinite) {
    std::fill_n(out, kBlock, step == 0 ? 0.0F : std::numeric_limits<float>::quiet_NaN());
    return;
  }
  const auto size = std::bit_cast<float>(step << 16);
  if (step == stored) {
    dequantise<kBits>(planes, size, {}, draws, places, out);
  } else {
    const auto zeros = narrow::Zeros::read(stored, planes.back(), kBits, draws);
    dequantise<kBits>(planes, size, zeros, draws, places, out);
  }
  if (step < narrow::kHugeStep) return;
  constexpr float kMost = std::numeric_limits<float>::max();
  for (std::size_t i = 0; i < kBlock; ++i) out[i] = std::clamp(out[i], -kMost, kMost);
}

template <int kBits>
void encode_blocks(std::span<const float> input, const kernels::LeanRun& run, std::byte* body) {
  const Places places(run.seed);
  const auto encode = [&](const float* x, std::size_t blocks, std::size_t filled, std::size_t block)
                          HWY_ATTR {
                            encode_batch<kBits>(x, blocks, ~std::uint64_t{0} >> (kBlock - filled),
                                                places, run.layout, run.seed, block, body);
                          };
  for_each_batch(input, run, encode);
}

template <int kBits>
void decode_blocks(const std::byte* body, const kernels::LeanRun& run, std::span<float> output,
                   bool adds) {
  const Places places(run.seed);
  const std::byte* const steps = body + run.layout.metadata_at();
  for_each_block(output, run, adds, [&](std::size_t block, float* out) HWY_ATTR {
    decode_block<kBits>(load<std::array<std::uint64_t, kBits>>(body, block),
                        load<std::uint16_t>(steps, block), narrow::Draws::of(run.seed, block),
                        places, out);
  });
}

}  // namespace

void encode_narrow_lean(std::span<const float> input, const kernels::LeanRun& run,
                        std::byte* body) {
  (run.layout.bits == 2 ? encode_blocks<2> : encode_blocks<1>)(input, run, body);
}

void decode_narrow_lean(const std::byte* body, const kernels::LeanRun& run, std::span<float> output,
                        bool adds) {
  (run.layout.bits == 2 ? decode_blocks<2> : decode_blocks<1>)(body, run, output, adds);
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(encode_narrow_lean);
HWY_EXPORT(decode_narrow_lean);
}  // namespace

void encode_narrow_lean(std::span<const float> input, const LeanRun& run, std::byte* body) {
  HWY_DYNAMIC_DISPATCH(encode_narrow_lean)(input, run, body);
}

void decode_narrow_lean(const std::byte* body, const LeanRun& run, std::span<float> output,
                        bool adds) {
  HWY_DYNAMIC_DISPATCH(decode_narrow_lean)(body, run, output, adds);
}

}  // namespace tersum::compressors::kernels
#endif
