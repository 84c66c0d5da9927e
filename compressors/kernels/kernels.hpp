// The inner loops of the methods, compiled for every instruction set and chosen at run time. All
// targets give the same bits: no fused multiply-add, no reduction whose shape depends on the vector
// width. None of them allocates, throws or keeps state; any thread may call. Buffers do not overlap
// unless said otherwise; none needs more than its element's alignment, byte buffers none at all.
#pragma once

#include <cstddef>
#include <cstdint>

namespace tersum::compressors::kernels {

/// out = a + factor * b, rounded after the product and after the sum. `out` may be `a` or `b`.
void add(const float* a, float factor, const float* b, float* out, std::size_t count);

/// accumulator += scale * x.
inline void add_scaled(float* accumulator, float scale, const float* x, std::size_t count) {
  add(accumulator, scale, x, accumulator, count);
}

/// out = scale * x. `out` may be `x`.
void multiply(const float* x, float scale, float* out, std::size_t count);

/// x = 0 wherever it is infinite or NaN.
void zero_nonfinite(float* x, std::size_t count);

/// out = a - b, but 0 where that is infinite or NaN. `out` may be `a`; no `b` is all zeros.
/// `past_cache`: nobody reads `out` soon, so it need not go through the cache. finish_past_cache() must
/// follow before another thread reads it.
void subtract_finite(const float* a, const float* b, float* out, std::size_t count,
                     bool past_cache);
void finish_past_cache();

/// The largest |x| as the bits of a float, NaN counting as larger than infinity; 0 for count 0.
std::uint32_t max_magnitude(const float* x, std::size_t count);

/// add(), and max_magnitude() of its result.
std::uint32_t add_and_measure(const float* a, float factor, const float* b, float* out,
                              std::size_t count);

/// Sum of |x| in fp32, in a fixed shape: lane l of 32 adds the elements l, l + 32, ... in order;
/// then lane l adds lane l + 16, then l + 8, 4, 2, 1.
float absolute_sum(const float* x, std::size_t count);

/// The same, with the elements of the other sign taken as zeros.
float absolute_sum_of(bool negative, const float* x, std::size_t count);

/// The largest |x| of each `run` elements, a multiple of 16, and of those that are left. All are finite.
void largest_of_runs(const float* x, std::size_t run, float* largest, std::size_t count);

/// Sum of a * b in fp32, in the shape of absolute_sum().
float dot(const float* a, const float* b, std::size_t count);

/// Sum of (x * factor)^2 in the same shape.
float squared_sum(const float* x, float factor, std::size_t count);

/// With y = |x| * factor, and l = 3 where y > border and 1 elsewhere: the sum of l * y, divided by that of
/// l * l. Both have the same shape.
float fit_four_levels(const float* x, float factor, float border, std::size_t count);

/// Numbers that are needed soon. A kernel that has much to compute fetches as many of them into the cache
/// as it has elements. Nothing happens where an array has ended.
struct Ahead {
  const float* arrays[2] = {};  ///< both or none

  Ahead from(std::size_t element) const noexcept {
    return arrays[0] == nullptr ? Ahead{} : Ahead{{arrays[0] + element, arrays[1] + element}};
  }
  /// The cache lines of one element. Inlined at once, or g++ drops the call as one without effect.
  [[gnu::always_inline]] void fetch(std::size_t element) const noexcept {
    if (arrays[0] == nullptr) return;
    for (const float* array : arrays) __builtin_prefetch(array + element, 0, 3);
  }
};

/// Where a quantiser leaves what it loses: x less what its codes stand for.
struct Rest {
  float* out = nullptr;     ///< null: nowhere
  bool past_cache = false;  ///< as for subtract_finite()
  Ahead ahead = {};
  const float* whole = nullptr;  ///< if not null, it stands in for x in that difference
};

/// rest.out = x less one of two numbers, by the sign bit of x. All are finite, and so is the difference.
void subtract_by_sign(const float* x, float if_clear, float if_set, std::size_t count,
                      const Rest& rest);

/// With y = x / scale * levels: codes = y rounded to nearest even, or if there are `draws`
/// floor(y + (draw + 0.5) / 65536). |x| <= scale, 0 < scale < infinity.
void quantise(const float* x, float scale, int levels, const std::uint16_t* draws,
              std::int8_t* codes, std::size_t count, const Rest& rest = {});

/// out = (codes * (1 / levels)) * scale, rounded after each product.
void dequantise(const std::int8_t* codes, float scale, int levels, float* out, std::size_t count);

/// codes = 1 where |x| > 2 * unit, and 0 elsewhere; inverted where the sign bit of x is set.
void quantise_four_levels(const float* x, float unit, std::int8_t* codes, std::size_t count,
                          const Rest& rest = {});

/// out = (2 * codes + 1) * unit.
void dequantise_four_levels(const std::int8_t* codes, float unit, float* out, std::size_t count);

/// unpack_codes() of 4 bits, and dequantise() with 7 levels.
void dequantise_nibbles(const std::byte* in, float scale, float* out, std::size_t count);

/// Packs the low `bits` (2..8) of each code, first code in the lowest bits of the first byte; the
/// last byte is filled up with zeros. Writes (count * bits + 7) / 8 bytes.
void pack_codes(const std::int8_t* codes, int bits, std::byte* out, std::size_t count);

/// The other way, with the sign extended.
void unpack_codes(const std::byte* in, int bits, std::int8_t* codes, std::size_t count);

/// Five codes a, ..., e of -1, 0 or 1 in each of `bytes` bytes: 121 + 81 a + 27 b + 9 c + 3 d + e.
void pack_threes(const std::int8_t* codes, std::byte* out, std::size_t bytes);

/// One bit per element, 1 where the sign bit is set; first element in the lowest bit. Writes
/// (count + 7) / 8 bytes; unused bits are zero. Returns how many bits are set.
std::size_t pack_signs(const float* x, std::byte* out, std::size_t count);

/// The same with 1 for the bytes that are `value`.
void mark_bytes(const std::byte* bytes, std::byte value, std::byte* out, std::size_t count);

/// out = magnitude with the sign of each bit.
void unpack_signs(const std::byte* in, float magnitude, float* out, std::size_t count);

/// out = one of two numbers by each bit.
void unpack_choices(const std::byte* in, float if_clear, float if_set, float* out,
                    std::size_t count);

/// Positions i, ascending, whose magnitude bits are at least `threshold`; returns how many. `out`
/// has room for count.
std::size_t select_at_least(const float* x, std::uint32_t threshold, std::uint32_t* out,
                            std::size_t count);

/// In one pass: add() to `sum`, and select_at_least() of that. `rest` gets all sums that are finite, and 0
/// for the others.
std::size_t add_and_select(const float* a, float factor, const float* b, float* sum,
                           std::uint32_t threshold, std::uint32_t* out, std::size_t count,
                           const Rest& rest);

}  // namespace tersum::compressors::kernels
