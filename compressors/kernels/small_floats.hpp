// Floating-point numbers of a few bits, and how blocks of fp32 are rounded to them.
#pragma once

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>

#include "compressors/kernels/kernels.hpp"

namespace tersum::compressors {

/// A sign, exponent bits and mantissa bits, in at most 8 bits together. Subnormals exist; infinity
/// and NaN do not: all codes are numbers.
struct SmallFloat {
  int bits;           ///< of a code, with the sign
  int mantissa_bits;  ///< 0: the powers of two
  int min_exponent;   ///< of the smallest normal number
  float largest;      ///< what larger numbers become
};

/// OCP 8-bit Floating Point Specification 1.0. Its codes for NaN and infinity are not written.
inline constexpr SmallFloat kE4M3{8, 3, -6, 448.0f};
inline constexpr SmallFloat kE5M2{8, 2, -14, 57344.0f};
/// OCP Microscaling Formats Specification 1.0: 0, 0.5, 1, 1.5, 2, 3, 4, 6.
inline constexpr SmallFloat kE2M1{4, 1, 0, 6.0f};

/// So many numbers of a microscaling format share a power of two.
inline constexpr std::size_t kMxBlock = 32;

/// Its exponent, as fp32 has it, from the bits of the largest magnitude.
constexpr std::uint32_t mx_exponent(const SmallFloat& format, std::uint32_t largest) noexcept {
  const std::uint32_t top = std::bit_cast<std::uint32_t>(format.largest) >> 23;
  return std::max((largest >> 23) + 127, top + 1) - top;
}

namespace kernels {

/// One scale for all elements, or one for each `run` of them: 16, 32, ...
class Scales {
 public:
  Scales(const float& one) noexcept : values_(&one) {}  // NOLINT: as good as the number
  Scales(const float* values, std::size_t run) noexcept
      : values_(values), shift_(std::countr_zero(run)) {}
  const float& of(std::size_t element) const noexcept { return values_[element >> shift_]; }

 private:
  const float* values_;
  int shift_ = 63;
};

/// codes = x / scale * top, rounded to the format: to nearest even, or if there are `draws` up with
/// the probability that makes the mean right. -0 becomes 0. x / scale must be finite. Codes of less
/// than 8 bits come with the sign extended, as pack_codes() takes them.
void to_small_floats(const SmallFloat& format, const float* x, Scales scales, float top,
                     const std::uint16_t* draws, std::int8_t* codes, std::size_t count,
                     const Rest& rest = {});

/// out = (codes * (1 / top)) * scale, rounded after each product.
void from_small_floats(const SmallFloat& format, const std::int8_t* codes, Scales scales, float top,
                       float* out, std::size_t count);

/// exponents = those of |x| rounded to a power of two, up with the probability that makes the mean
/// right; as fp32 has them: 0 for zero, 255 for infinity and NaN.
void round_to_exponents(const float* x, const std::uint16_t* draws, std::uint8_t* exponents,
                        std::size_t count, const Rest& rest = {});

/// x *= 2^exponent, with 0 for exponent 0 and infinity for 255.
void multiply_by_exponents(const std::uint8_t* exponents, float* x, std::size_t count);

}  // namespace kernels
}  // namespace tersum::compressors
