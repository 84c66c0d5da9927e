// Geometry shared by the methods that give each block a scale: scales first, then codes.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <string>

#include "compressors/wire/payload.hpp"

namespace tersum::compressors {

/// What a block with an infinity or a NaN stores as its scale: it decodes to NaN as a whole.
inline constexpr float kPoisonedScale = std::numeric_limits<float>::quiet_NaN();

/// Which NaN arithmetic gives differs by machine. This one is the same on all.
inline float with_usual_nan(float x) noexcept {
  return std::isnan(x) ? kPoisonedScale : x;
}

/// How a scale is stored; the value is its bytes. A power of two is the exponent byte of an fp32 number.
enum class ScaleFormat : std::uint8_t { PowerOfTwo = 1, BFloat16 = 2, Float32 = 4 };

/// For the bits of a finite magnitude: those of a power of two that brings it near 1. Squares of numbers
/// between 2^-62 and 2 fit into fp32, and such a factor changes no bit of them.
constexpr std::uint32_t normalising_bits(std::uint32_t largest) noexcept {
  const std::uint32_t exponent = 254U - (largest >> 23);
  return (exponent < 1 ? 1 : exponent > 253 ? 253 : exponent) << 23;
}

/// The bits of the largest bfloat16 number whose triple is finite.
inline constexpr std::uint32_t kLargestTwoBitUnit = 0x7eaa0000U;

/// For the bits of a magnitude: those of the nearest scale that twobit can send.
constexpr std::uint32_t two_bit_unit(std::uint32_t bits) noexcept {
  if (bits > kLargestTwoBitUnit) return kLargestTwoBitUnit;
  return (bits + 0x7fffU + (bits >> 16 & 1U)) & 0xffff0000U;
}

/// Whether these 16 bits are such a scale, or the NaN of a poisoned block.
constexpr bool is_two_bit_unit(std::uint32_t stored) noexcept {
  return stored <= kLargestTwoBitUnit >> 16 || stored == 0x7fc0U;
}

/// Body = one scale per block, then `bits` per element; blocks hold `block` elements (a multiple of
/// 8, so that each block's codes start at a byte), the last one maybe fewer.
struct BlockLayout {
  std::size_t block;
  std::size_t bits;
  ScaleFormat scales = ScaleFormat::Float32;

  std::size_t blocks(std::size_t count) const noexcept {
    return count / block + (count % block != 0 ? 1 : 0);
  }
  std::size_t scale_bytes(std::size_t count) const noexcept {
    return blocks(count) * static_cast<std::size_t>(scales);
  }
  /// Bytes of the codes of `count` elements.
  std::size_t code_bytes(std::size_t count) const noexcept {
    return count / 8 * bits + (count % 8 * bits + 7) / 8;
  }
  std::size_t body_bytes(std::size_t count) const noexcept {
    return scale_bytes(count) + code_bytes(count);
  }

  /// Error Protocol if a scale is negative or infinite, or an unused bit of the last byte is set.
  void check(const CompressorTraits& traits, const std::byte* body, std::size_t count) const {
    for (std::size_t b = 0; b < blocks(count) && scales == ScaleFormat::BFloat16; ++b) {
      if (!is_two_bit_unit(load<std::uint16_t>(body, b))) {
        refuse_payload(traits, "a scale is negative or too large");
      }
    }
    for (std::size_t b = 0; b < blocks(count) && scales == ScaleFormat::Float32; ++b) {
      const float scale = load<float>(body, b);
      if (std::signbit(scale) || std::isinf(scale)) {
        refuse_payload(traits, "a scale is negative or infinite");
      }
    }
    const std::size_t used_bits = count % 8 * bits % 8;
    if (used_bits == 0) return;
    const auto last = std::to_integer<unsigned>(body[body_bytes(count) - 1]);
    if (last >> used_bits != 0) refuse_payload(traits, "unused bits of the last byte are set");
  }
};

/// Parameter "block": 32..65536, a multiple of 32.
inline std::size_t get_block(SpecParameters& parameters, std::int64_t default_block = 512) {
  const std::int64_t block = parameters.get_integer("block", default_block, 32, 65536);
  if (block % 32 != 0) {
    throw Error(Code::InvalidArgument, "block=" + std::to_string(block) +
                                           " is not a multiple of 32; try block=" +
                                           std::to_string((block + 31) / 32 * 32));
  }
  return static_cast<std::size_t>(block);
}

}  // namespace tersum::compressors
