// The arithmetic that twins share, for one element at a time. It gives the bits of compressors/kernels.
#pragma once

#include <cmath>

#include "compressors/wire/payload.hpp"
#include "compressors/wire/philox.hpp"
#include "cuda/twins/coder.hpp"
#include "cuda/twins/passes.cuh"

namespace tersum::gpu::twins {

using compressors::kHeaderBytes;
using compressors::Purpose;
using Byte = std::uint8_t;

inline constexpr std::uint32_t kInfinity = 0x7f800000u, kNan = 0x7fc00000u;

/// The T at `place`, which needs no alignment.
template <class T>
TERSUM_PASS T read(const void* place) {
  T value;
  memcpy(&value, place, sizeof(T));
  return value;
}

TERSUM_PASS inline std::uint32_t bits_of(float x) {
  return read<std::uint32_t>(&x);
}
TERSUM_PASS inline float float_of(std::uint32_t bits) {
  return read<float>(&bits);
}
TERSUM_PASS inline std::uint32_t magnitude_of(float x) {
  return bits_of(x) & 0x7fffffffu;
}
TERSUM_PASS inline std::uint32_t sign_of(float x) {
  return bits_of(x) >> 31;
}
TERSUM_PASS inline bool is_finite(float x) {
  return magnitude_of(x) < kInfinity;
}
TERSUM_PASS inline float finite_or_zero(float x) {
  return is_finite(x) ? x : 0.0f;
}
TERSUM_PASS inline float with_usual_nan(float x) {
  return magnitude_of(x) > kInfinity ? float_of(kNan) : x;
}
/// x, or -x if the lowest bit of `sign` is set.
TERSUM_PASS inline float flipped(float x, std::uint32_t sign) {
  return float_of(bits_of(x) ^ sign << 31);
}

template <class T>
constexpr T clamped(T x, T low, T high) {
  return x < low ? low : high < x ? high : x;
}

/// As bits; NaN is larger than infinity.
TERSUM_PASS inline std::uint32_t largest_magnitude(Warp warp, const float* x, std::size_t count) {
  return warp.fold(
      count, [&](std::size_t i) { return magnitude_of(x[i]); },
      [](std::uint32_t a, std::uint32_t b) { return a < b ? b : a; });
}

/// The 16-bit draws of a slice's elements. A copy that is asked for neighbours computes them once.
class Draws {
 public:
  Draws(const SliceContext& context, Purpose purpose)
      : stream_(compressors::draw_stream(context, purpose)), offset_(context.offset) {}

  TERSUM_PASS std::uint32_t operator()(std::size_t i) {
    const std::uint64_t element = offset_ + i;
    if (element / 8 != group_) {
      group_ = element / 8;
      const auto words = compressors::draw(stream_, group_);
      low_ = std::uint64_t{words[1]} << 32 | words[0];
      high_ = std::uint64_t{words[3]} << 32 | words[2];
    }
    return (element % 8 < 4 ? low_ : high_) >> element % 4 * 16 & 0xffffu;
  }
  /// Between 0 and 1.
  TERSUM_PASS float part(std::size_t i) {
    return (static_cast<float>((*this)(i)) + 0.5f) * 0x1p-16f;
  }

 private:
  compressors::DrawStream stream_;
  std::uint64_t offset_, group_ = ~std::uint64_t{0}, low_ = 0, high_ = 0;
};

/// `count` codes of up to 24 bits, the first one in the lowest bits. Eight of them fill whole bytes.
struct Packed {
  std::size_t count;
  unsigned bits;

  constexpr std::size_t groups() const { return groups_of(count, 8); }
  constexpr std::size_t bytes() const { return groups_of(count * bits, 8); }

  template <class Code>
  TERSUM_PASS void write(Byte* codes, std::size_t group, Code code) const {
    Byte* out = codes + group * bits;
    std::uint32_t pending = 0;
    unsigned have = 0;
    for (std::size_t j = 0; j < size_of_group(group, count, 8); ++j) {
      pending |= (static_cast<std::uint32_t>(code(8 * group + j)) & ((1u << bits) - 1)) << have;
      for (have += bits; have >= 8; have -= 8, pending >>= 8) *out++ = static_cast<Byte>(pending);
    }
    if (have > 0) *out = static_cast<Byte>(pending);
  }

  TERSUM_PASS std::uint32_t at(const Byte* codes, std::size_t i) const {
    const Byte* const from = codes + i * bits / 8;
    const unsigned shift = i * bits % 8;
    std::uint32_t word = 0;
    for (unsigned have = 0; have < shift + bits; have += 8)
      word |= std::uint32_t{from[have / 8]} << have;
    return word >> shift & ((1u << bits) - 1);
  }

  /// False if a group has bits that no code has set.
  TERSUM_PASS bool is_valid(const Byte* codes, std::size_t group) const {
    const unsigned used = count * bits % 8;
    return group + 1 < groups() || used == 0 || codes[bytes() - 1] >> used == 0;
  }
};

/// The normalised Walsh-Hadamard transform of `count` elements, a power of two.
TERSUM_PASS inline void transform(Warp warp, float* x, std::size_t count) {
  for (std::size_t half = 1; half < count; half *= 2)
    warp.each(count / 2, [&](std::size_t pair) {
      const std::size_t low = 2 * pair - (pair & (half - 1));
      const float a = x[low], b = x[low + half];
      x[low] = a + b;
      x[low + half] = a - b;
    });
  const float factor = 1 / sqrtf(static_cast<float>(count));
  warp.each(count, [&](std::size_t i) { x[i] = with_usual_nan(x[i] * factor); });
}

/// Flips the signs of x[first ... first + count) at random.
TERSUM_PASS inline void flip_signs(Warp warp, Draws draws, float* x, std::size_t first,
                                   std::size_t count) {
  warp.each(groups_of(count, 8), [&](std::size_t group) {
    for (std::size_t j = 0; j < size_of_group(group, count, 8); ++j) {
      const std::size_t i = first + 8 * group + j;
      x[i] = flipped(x[i], draws(i));
    }
  });
}

TERSUM_PASS inline bool is_stopped(const Target& target) {
  return target.fault != nullptr && *target.fault != 0;
}

TERSUM_PASS inline void put(const Target& target, std::size_t i, float value) {
  float& place = target.values[i];
  place = target.mode == Target::kSet   ? value
          : target.mode == Target::kAdd ? place + value
                                        : finite_or_zero(place - value);
}

}  // namespace tersum::gpu::twins
