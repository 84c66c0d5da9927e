// Operations on the bit patterns of floats, for the arithmetic of `lean` that CPUs and GPUs share.
// They have no branches, so the compiler can vectorize loops that call them.
#pragma once

#include <cstdint>

/// Marks a function for CPUs and GPUs that cannot be constexpr.
#ifdef __CUDACC__
#define TERSUM_LEAN_INLINE __host__ __device__ __forceinline__
#else
#define TERSUM_LEAN_INLINE [[gnu::always_inline]] inline
#endif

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

/// Returns `magnitude`, which is not negative, with the sign of `x`.
constexpr float with_sign_of(float magnitude, float x) noexcept {
  return float_of(bits_of(magnitude) | (bits_of(x) & ~kMagnitudeMask));
}

/// Clamps a finite `x` to [-limit, limit]. Inf and NaN are returned unchanged.
constexpr float saturated(float x, float limit) noexcept {
  const std::int32_t magnitude = bits_of(x) & kMagnitudeMask;
  return magnitude > bits_of(limit) && magnitude < kInfinityBits ? with_sign_of(limit, x) : x;
}

}  // namespace tersum::compressors::lean
