// The numbers of `lean` with 1 or 2 bits, which CPUs and GPUs share. Seed and layout are those of
// lean_format.hpp, and methods/quantisers/lean.cpp describes the method.
//
// A block has one plane of 64 bits for each bit of its codes. Bit i of the first plane says that
// coordinate i is negative, and bit i of the second that it is large. A block with zeros describes
// them in the lowest bits of its last plane, which the coordinates lose.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/lean_format.hpp"

namespace tersum::compressors::lean::narrow {

/// The metadata of a block is its step, in bf16. This bit of it says that the block has zeros.
inline constexpr std::uint32_t kMasked = 0x8000;
/// The step of a block with an infinity or a NaN. All from kNotFinite on decode to NaN.
inline constexpr std::uint32_t kPoisoned = 0x7fc0, kNotFinite = 0x7f80;
/// 2^113. With smaller steps no decoded element overflows.
inline constexpr std::uint32_t kHugeStep = (127 + 113) << 7;

/// The Lloyd-Max levels of 2 bits for normal numbers, and the level of a sign alone.
inline constexpr float kSmall = 0.4528F, kLarge = 1.5104F, kMiddle = 0.7979F;
/// A coordinate is large if its square is above this share of the block's sum of squares.
inline constexpr float kLargeShare = 0.9816F * 0.9816F / kBlock;
/// Rotating a block and rotating it back multiplies it by this.
inline constexpr float kGain = 32 * 64;

/// The plane rotation of places i and i + 32. Its tangent of the half angle is uniform in [-1, 1).
struct Turn {
  float cosine, sine;

  static constexpr Turn of(std::uint32_t draw) noexcept {
    const float t = static_cast<float>(static_cast<int>(draw & 0xffffU) - 0x8000) * 0x1p-15F;
    const float inverse = 1 / (1 + t * t);
    return {(1 - t * t) * inverse, (t + t) * inverse};
  }
};

/// The draws of one block.
struct Draws {
  /// Bit i: the sign that place i gets between the two Hadamard transforms.
  std::uint64_t signs;
  /// Rounds the step.
  std::uint32_t rounding;

  static constexpr Draws of(Seed seed, std::size_t block) noexcept {
    const std::uint32_t own = seed.of_block(block), low = mix_bits(own ^ seed.places);
    return {low | std::uint64_t{mix_bits(own + 0x9e3779b9U)} << 32, own};
  }
  /// One of the places i and i + 32, for each i.
  constexpr std::uint64_t half() const noexcept {
    const std::uint32_t low = mix_bits(rounding + 0x3c6ef372U);
    return low | std::uint64_t{~low} << 32;
  }
};

/// In the 16 bits of a step that has kMasked: the zeros are not a single run.
inline constexpr std::uint32_t kScattered = 1;

/// What a block says about its zeros.
struct Zeros {
  /// 0, kMasked, or kMasked and kScattered.
  std::uint32_t flags = 0;
  /// The bits of the last plane that are taken, and what they hold.
  std::uint64_t taken = 0, description = 0;
  /// The elements that decode to zero.
  std::uint64_t cleared = 0;

  /// Describes `zeros`, a bit for each element, of which at least one is set and one is not.
  /// - One run, which may wrap around, takes 6 bits for its first place and 6 for its end.
  /// - Other zeros take the second plane.
  /// - If there is none, only a random half of the elements is sent, and 32 bits tell its zeros.
  static constexpr Zeros describe(std::uint64_t zeros, int bits, const Draws& draws) noexcept {
    const std::uint64_t before = zeros << 1 | zeros >> 63, firsts = zeros & ~before;
    if ((firsts & (firsts - 1)) == 0)
      return read(kMasked, place_of(firsts) | place_of(before & ~zeros) << 6, bits, draws);
    const std::uint64_t sent = zeros & draws.half();
    return read(kMasked | kScattered, bits == 2 ? zeros : sent | sent >> 32, bits, draws);
  }

  /// Reads them from a block's stored step and its last plane.
  static constexpr Zeros read(std::uint32_t stored, std::uint64_t plane, int bits,
                              const Draws& draws) noexcept {
    if ((stored & kMasked) == 0) return {};
    if ((stored & kScattered) == 0) {
      const std::uint64_t first = plane & 63, end = plane >> 6 & 63, one = 1;
      return {kMasked, 0xfff, plane & 0xfff, (one << end) - (one << first) - (end < first ? 1 : 0)};
    }
    if (bits == 2) return {kMasked | kScattered, ~std::uint64_t{0}, plane, plane};
    const std::uint64_t low = plane & 0xffffffffU;
    return {kMasked | kScattered, 0xffffffffU, low, low | low << 32 | ~draws.half()};
  }

  constexpr bool sends_half(int bits) const noexcept {
    return bits == 1 && (flags & kScattered) != 0;
  }

 private:
  /// The index of the only bit that is set.
  static constexpr std::uint64_t place_of(std::uint64_t bit) noexcept {
    const auto has = [bit](std::uint64_t places) { return (bit & places) != 0 ? 1U : 0U; };
    return has(0xaaaaaaaaaaaaaaaa) | has(0xcccccccccccccccc) << 1 | has(0xf0f0f0f0f0f0f0f0) << 2 |
           has(0xff00ff00ff00ff00) << 3 | has(0xffff0000ffff0000) << 4 |
           has(0xffffffff00000000) << 5;
  }
};

/// The bits of two powers of two: one near a block's largest magnitude, and its inverse.
/// The encoder divides by it, so that sums of squares neither overflow nor vanish.
struct Unit {
  std::uint32_t size, inverse;

  /// `largest` has the bits of that magnitude.
  static constexpr Unit of(std::uint32_t largest) noexcept {
    const std::uint32_t found = largest >> 23, exponent = found < 1 ? 1 : found > 253 ? 253 : found;
    return {exponent << 23, (254 - exponent) << 23};
  }
};

/// The step that makes a block unbiased, before it is multiplied by the block's unit.
/// `squares` is the sum of the squared coordinates, and `product` their inner product with the
/// levels.
constexpr float unbiased_step(float squares, float product, bool sends_half) noexcept {
  return product == 0 ? 0 : squares / product * ((sends_half ? 2 : 1) / kGain);
}

/// The 16 bits that store the fp32 step with the bits `step`: rounded at random, with its flags.
constexpr std::uint32_t stored_step(std::uint32_t step, std::uint32_t flags,
                                    const Draws& draws) noexcept {
  constexpr std::uint32_t kLargest = (kNotFinite - 2) << 16;
  const std::uint32_t dropped = flags == 0 ? 0xffffU : 0x1ffffU;
  return (((step < kLargest ? step : kLargest) + (draws.rounding & dropped)) & ~dropped) >> 16 |
         flags;
}

/// The stored step without its flags.
constexpr std::uint32_t step_of(std::uint32_t stored) noexcept {
  return (stored & kMasked) == 0 ? stored : stored & ~(kMasked | kScattered);
}

}  // namespace tersum::compressors::lean::narrow
