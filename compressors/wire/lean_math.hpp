// Operations on the bit patterns of floats, for the arithmetic of `lean` that CPUs and GPUs share.
// They have no branches, so the compiler can vectorize loops that call them.
#pragma once

#include <cstdint>

namespace tersum::compressors::lean {

inline constexpr std::int32_t kMagnitudeMask = 0x7fffffff, kInfinityBits = 0x7f800000;

constexpr std::int32_t bits_of(float x) noexcept {
  return __builtin_bit_cast(std::int32_t, x);
}
constexpr float float_of(std::int32_t bits) noexcept {
  return __builtin_bit_cast(float, bits);
}

constexpr std::int32_t min_of(std::int32_t a, std::int32_t b) noexcept {
  return a < b ? a : b;
}
constexpr std::int32_t max_of(std::int32_t a, std::int32_t b) noexcept {
  return a > b ? a : b;
}

}  // namespace tersum::compressors::lean
