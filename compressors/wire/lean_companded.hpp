// The arithmetic of `lean` with 3, 4 or 8 bits. methods/quantisers/lean.cpp describes the method.
//
// CPUs and GPUs both compile these functions. They use only operations that IEEE 754 rounds
// exactly, so the results are bitwise identical. Logarithms are to base 2.
#pragma once

#include <cmath>
#include <cstdint>

#include "compressors/wire/lean_format.hpp"
#include "compressors/wire/lean_math.hpp"

namespace tersum::compressors::lean::companded {

// ---- elementary functions ----

inline constexpr std::int32_t kOneBits = 127 << 23;
/// Adding this rounds a small number to an integer, which is then in the low bits of the sum.
inline constexpr float kRounder = 0x1.8p23F;

/// Evaluates a polynomial whose coefficients begin with the constant term.
template <class... Higher>
TERSUM_LEAN_INLINE float polynomial(float x, float constant, Higher... higher) {
  if constexpr (sizeof...(higher) == 0)
    return constant;
  else
    return fmaf(x, polynomial(x, higher...), constant);
}

/// Returns log2(|z| + sqrt(z^2 + 1)). The error becomes a bias, so it is far below the step of the
/// codes: 1.3e-4 with up to 4 bits, and 4e-6 with 8.
template <int kBits>
TERSUM_LEAN_INLINE float asinh2(float z) {
  const float square = fmaf(z, z, 1);
  const float estimate = float_of(0x5f1ffff9 - (bits_of(square) >> 1));  // of 1 / sqrt(square)
  const float root = square * estimate, e = root * estimate;
  const float correction =
      kBits <= 4 ? polynomial(e, 2.10235643F, -1.76093185F, 0.6631549F)
                 : polynomial(e, 2.45272231F, -3.08219862F, 2.3225925F, -0.694119394F);
  const std::int32_t sum = bits_of(fmaf(root, correction, fabsf(z)));
  const auto exponent = static_cast<float>((sum - kOneBits) >> 23);
  const float m = float_of((sum & 0x7fffff) | kOneBits) - 1;
  if constexpr (kBits <= 4)
    return polynomial(m, exponent, 1.43901432F, -0.679941237F, 0.325589925F, -0.0847651511F);
  return polynomial(m, exponent, 1.44255316F, -0.718281746F, 0.458269805F, -0.27953589F,
                    0.123449206F, -0.0264565982F);
}

/// Returns 2^y - 2^-y for y = steps * step, with |y| below 100.
TERSUM_LEAN_INLINE float twice_sinh2(float steps, float step) {
  const float rounded = fmaf(steps, step, kRounder);
  const float f = fmaf(steps, step, kRounder - rounded), ff = f * f;
  const float even = polynomial(ff, 1, 0.24022235F, 0.00967188366F);
  const float odd = polynomial(ff, 0.693121016F, 0.0559221506F);
  const std::int32_t exponent = bits_of(rounded) << 23;
  return float_of(bits_of(fmaf(f, odd, even)) + exponent) -
         float_of(bits_of(fmaf(-f, odd, even)) - exponent);
}

// ---- the dither ----

/// Returns the factor that turns the random bits of a block into those of its element `place`.
/// These are the powers of a multiplicative generator, so each dither is exactly uniform.
constexpr std::uint32_t multiplier_of(std::uint32_t place) noexcept {
  std::uint32_t power = 1;
  for (std::uint32_t i = 0; i < place; ++i) power *= 0x93d765ddU;
  return power;
}

constexpr std::uint32_t random_bits_of(Seed seed, std::size_t block) noexcept {
  return seed.of_block(block) ^ seed.places;
}

/// Returns `centre` plus a dither in [-1/2, 1/2].
TERSUM_LEAN_INLINE float dithered(float centre, std::uint32_t random) {
  return fmaf(static_cast<float>(static_cast<std::int32_t>(random)), 0x1p-32F, centre);
}

// ---- the metadata of a block ----

/// The 16 bits of metadata. All of them are clear for a block of zeros.
/// - Bit 15 is set if no element is zero. Otherwise code 0 stands for a zero.
/// - Bits 14 to 4 have the exponent of half the knee, and three bits of its mantissa.
/// - Bits 3 to 0 select the range of y: 1, 1.25, 1.5, 1.75, 2, 2.5, ... 14.
struct Metadata {
  static constexpr std::int32_t kNoZeros = 0x8000, kKneeMask = 0x7ff0, kRangeMask = 0xf;
  /// A block with an infinity or a NaN has this value, and decodes to NaN.
  static constexpr std::int32_t kNotFinite = 0xffff;

  std::int32_t bits = 0;

  constexpr bool has_zeros() const noexcept { return (bits & kNoZeros) == 0; }
  constexpr bool is_finite() const noexcept { return (bits & kKneeMask) < kInfinityBits >> 16; }
  /// True if a decoded element can exceed the largest float.
  constexpr bool can_overflow() const noexcept { return (bits & kKneeMask) >= (127 + 106) << 7; }
  constexpr float half_knee() const noexcept { return float_of((bits & kKneeMask) << 16); }
  constexpr float range() const noexcept {
    return float_of(((bits & kRangeMask) << 21) + kOneBits);
  }

  /// Returns the distance of adjacent levels of y.
  template <int kBits>
  constexpr float step() const noexcept {
    constexpr float kLevels = 1 << kBits;
    return range() * (has_zeros() ? 2 / (kLevels - 2) : 2 / (kLevels - 1));
  }
  /// Returns the code that y = 0 would have. It may lie between two integers.
  template <int kBits>
  constexpr float centre() const noexcept {
    constexpr float kLevels = 1 << kBits;
    return has_zeros() ? kLevels / 2 : (kLevels - 1) / 2;
  }
};

/// What the encoder collects of a block. The order of the elements does not matter.
struct Statistics {
  static constexpr int kLogShift = 14, kCountShift = 24;

  std::int32_t largest = 0;  ///< the bits of the largest magnitude
  /// The number of nonzero elements in the top byte, and below it the sum of their logarithms.
  std::int32_t sums = 0;

  constexpr void add(float x) noexcept {
    const std::int32_t magnitude = bits_of(x) & kMagnitudeMask;
    largest = max_of(largest, magnitude);
    sums += (magnitude >> kLogShift) + (min_of(magnitude, 1) << kCountShift);
  }
};

/// Chooses the metadata of a block with `count` elements, which may be padded with zeros.
///
/// The range grows with the distance of the largest magnitude from the geometric mean, which puts
/// the knee near that mean. A few elements say little about the sizes of their columns, so they get
/// a wider range. With 3 bits the range is at most 8, so that the expected squared error stays
/// below half the squared norm.
template <int kBits>
TERSUM_LEAN_INLINE Metadata metadata_of(Statistics block, std::int32_t count) {
  constexpr std::int32_t kOctave = 1 << (23 - Statistics::kLogShift);
  const std::int32_t nonzeros = block.sums >> Statistics::kCountShift;
  const std::int32_t logs = block.sums & ((1 << Statistics::kCountShift) - 1);
  const std::int32_t distances = nonzeros * (block.largest >> Statistics::kLogShift) - logs;
  const float mean =
      static_cast<float>(distances + 3 * kOctave) / static_cast<float>(max_of(nonzeros, 1));
  const std::int32_t wanted = max_of(bits_of(fmaf(mean, 1.375F / kOctave, -0.35F)), kOneBits);
  const std::int32_t range = min_of((wanted - kOneBits + (1 << 20)) >> 21, kBits == 3 ? 12 : 15);

  // The knee is rounded up with a margin, so that no code leaves its range.
  const float largest = float_of(min_of(block.largest, kInfinityBits - 1));
  const float half_knee = largest / twice_sinh2(Metadata{range}.range(), 1);
  const std::int32_t knee = max_of((bits_of(half_knee) + 0x107fff) >> 20 << 4, 1 << 7);
  const std::int32_t bits =
      Metadata::kNoZeros * static_cast<std::int32_t>(nonzeros == count) | knee | range;
  const std::int32_t not_finite = -static_cast<std::int32_t>(block.largest >= kInfinityBits);
  return {(bits & -min_of(nonzeros, 1)) | (Metadata::kNotFinite & not_finite)};
}

// ---- the elements ----

/// Encodes the elements of a finite block.
template <int kBits>
struct Encoder {
  float inverse_knee, inverse_step;
  Metadata metadata;

  TERSUM_LEAN_INLINE static Encoder of(Metadata metadata) {
    const float half_knee = float_of(max_of(bits_of(metadata.half_knee()), 1 << 23));
    return {0.5F / half_knee, 1 / metadata.step<kBits>(), metadata};
  }

  TERSUM_LEAN_INLINE std::uint32_t operator()(float x, std::uint32_t random) const {
    const float level = fmaf(asinh2<kBits>(x * inverse_knee), with_sign_of(inverse_step, x),
                             dithered(metadata.centre<kBits>(), random));
    const std::int32_t code = bits_of(level + kRounder) & ((1 << kBits) - 1);
    // Without the flag only padding can be zero, and its code does not matter.
    const bool is_zero = (bits_of(x) & kMagnitudeMask) == 0;
    return static_cast<std::uint32_t>(is_zero ? 0 : code);
  }
};

/// Decodes the elements of a block. Any metadata and codes are valid.
template <int kBits>
struct Decoder {
  float step, centre, factor;
  Metadata metadata;

  TERSUM_LEAN_INLINE static Decoder of(Metadata metadata) {
    const float step = metadata.step<kBits>();
    // 1 / E[cosh e] for an error e that is uniform within half a step.
    const float unbias = polynomial(step * step, 1, -0.0200162996F, 0.00027833F, -3.0095091e-06F);
    return {step, metadata.centre<kBits>(), metadata.half_knee() * unbias, metadata};
  }

  /// True if value() alone decodes the block.
  constexpr bool is_ordinary() const noexcept {
    return !metadata.has_zeros() && !metadata.can_overflow();
  }

  TERSUM_LEAN_INLINE float value(std::uint32_t code, std::uint32_t random) const {
    const auto level = static_cast<float>(static_cast<std::int32_t>(code));
    return twice_sinh2(level - dithered(centre, random), step) * factor;
  }

  /// Applies zeros, saturation and NaN to the result of value().
  constexpr float finished(float value, std::uint32_t code) const noexcept {
    const std::int32_t magnitude = min_of(bits_of(value) & kMagnitudeMask, kInfinityBits - 1);
    const std::int32_t finite = bits_of(with_sign_of(float_of(magnitude), value));
    const std::int32_t kept = metadata.has_zeros() && code == 0 ? 0 : finite;
    return float_of(metadata.is_finite() ? kept : 0x7fc00000);
  }
};

// ---- the codes on the wire ----
//
// With 8 bits, byte i has the code of element i. With fewer, byte i has those of the elements i and
// i + 32, the first in its low bits. With 3 bits, each four such bytes are then packed into 24 bits,
// and a block stores the low 16 bits of its eight words, followed by their high 8 bits.

constexpr std::uint32_t packed(std::uint32_t bytes) noexcept {
  const std::uint32_t pairs = (bytes & 0x003f003fU) | (bytes >> 2 & 0x0fc00fc0U);
  return (pairs & 0xfffU) | (pairs >> 4 & 0xfff000U);
}
constexpr std::uint32_t unpacked(std::uint32_t word) noexcept {
  const std::uint32_t pairs = (word & 0xfffU) | (word << 4 & 0x0fff0000U);
  return (pairs & 0x003f003fU) | (pairs << 2 & 0x3f003f00U);
}

}  // namespace tersum::compressors::lean::companded
