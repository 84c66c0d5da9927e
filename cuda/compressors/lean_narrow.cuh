// A block of lean with 1 or 2 bits, in the registers of one lane. Every operation is that of
// compressors/kernels/lean_narrow.cpp, in the same order, so the results are bitwise identical.
#pragma once

#include "compressors/wire/lean_narrow.hpp"
#include "cuda/compressors/lean_tile.cuh"

namespace tersum::gpu::lean_tile {

struct NarrowCodec {
  static constexpr int kHalf = kBlock / 2;
  /// Thread blocks on a multiprocessor. With more, a decoder would spill registers.
  static constexpr int kDecodersPerSm = 3;

  /// The part of the rotation that all blocks of a payload share.
  struct alignas(16) Places {
    float signs[kBlock];
    lean::narrow::Turn turns[kHalf];

    constexpr void set(lean::Seed seed, std::uint32_t place, bool /*encodes*/) {
      const std::uint32_t draw = seed.of_place(place);
      signs[place] = draw >> 31 != 0 ? -1.0f : 1.0f;
      if (place < kHalf) turns[place] = lean::narrow::Turn::of(draw);
    }
  };

  /// A block on the wire. With 1 bit, `large` is not sent.
  struct Coded {
    std::uint64_t negative, large;
    std::uint32_t step;
  };

  static __device__ __forceinline__ bool has(std::uint64_t plane, int place) {
    return (plane >> place & 1) != 0;
  }

  static __device__ __forceinline__ void negate(float (&x)[kBlock], std::uint64_t places) {
#pragma unroll
    for (int i = 0; i < kBlock; ++i) {
      const auto word = static_cast<std::uint32_t>(places >> i / 32 * 32);
      x[i] = float_of(bits_of(x[i]) ^ (word << (31 - i % 32) & 0x80000000u));
    }
  }

  static __device__ __forceinline__ void clear(float (&x)[kBlock], std::uint64_t places) {
#pragma unroll
    for (int i = 0; i < kBlock; ++i) x[i] = has(places, i) ? 0.0f : x[i];
  }

  static __device__ __forceinline__ void scale(float (&x)[kBlock], const Places& places,
                                               float factor) {
#pragma unroll
    for (int i = 0; i < kBlock; ++i) x[i] = __fmul_rn(__fmul_rn(x[i], factor), places.signs[i]);
  }

  /// Turns each pair of places i and i + 32, forwards or back.
  template <bool kBack>
  static __device__ __forceinline__ void turn(float (&x)[kBlock], const Places& places) {
#pragma unroll
    for (int i = 0; i < kHalf; ++i) {
      const int first = kBack ? i + kHalf : i, second = kBack ? i : i + kHalf;
      const float c = places.turns[i].cosine, s = places.turns[i].sine, a = x[first], b = x[second];
      x[first] = __fadd_rn(__fmul_rn(c, a), __fmul_rn(s, b));
      x[second] = __fsub_rn(__fmul_rn(c, b), __fmul_rn(s, a));
    }
  }

  /// Adds up term(0) to term(63): each of 16 columns first, and then the columns in pairs.
  template <class Term>
  static __device__ __forceinline__ float sum_of(const Term& term) {
    float columns[16];
#pragma unroll
    for (int i = 0; i < kBlock; ++i)
      columns[i % 16] = i < 16 ? term(i) : __fadd_rn(columns[i % 16], term(i));
#pragma unroll
    for (int i = 0; i < 15; ++i) {
      // The 15 sums are 8 of neighbours, 4 of those, 2 of those, and the last one.
      const int distance = i < 8 ? 1 : i < 12 ? 2 : i < 14 ? 4 : 8, low = 2 * distance * i % 16;
      columns[low] = __fadd_rn(columns[low], columns[low + distance]);
    }
    return columns[0];
  }

  /// The magnitudes of the levels. A coordinate whose bit is taken has the level `taken`.
  struct Levels {
    float small, large, taken;

    __device__ explicit Levels(int bits)
        : small(bits == 1 ? 1 : lean::narrow::kSmall),
          large(bits == 1 ? 1 : lean::narrow::kLarge),
          taken(bits == 1 ? 0 : lean::narrow::kMiddle) {}
    __device__ float of(bool is_large, bool is_taken) const {
      return is_taken ? taken : is_large ? large : small;
    }
  };

  static __device__ __forceinline__ lean::narrow::Zeros find_zeros(
      const float (&x)[kBlock], std::size_t filled, int bits, const lean::narrow::Draws& draws) {
    if (extreme<false>(x) != 0) return {};
    std::uint64_t zeros = 0;
#pragma unroll
    for (int i = 0; i < kBlock; ++i) zeros |= std::uint64_t{x[i] == 0} << i;
    if (filled < kBlock) zeros &= (std::uint64_t{1} << filled) - 1;
    return zeros == 0 ? lean::narrow::Zeros{} : lean::narrow::Zeros::describe(zeros, bits, draws);
  }

  /// Sets the planes of the rotated block `y`, and returns its inner product with the levels.
  static __device__ __forceinline__ float quantise(const float (&y)[kBlock], float squares,
                                                   int bits, std::uint64_t taken, Coded& coded) {
    const float limit = __fmul_rn(squares, lean::narrow::kLargeShare);
    const Levels levels(bits);
    return sum_of([&](int i) {
      const bool is_large = __fmul_rn(y[i], y[i]) > limit;
      coded.negative |= std::uint64_t{y[i] < 0} << i;
      coded.large |= std::uint64_t{is_large} << i;
      return __fmul_rn(fabsf(y[i]), levels.of(is_large, has(taken, i)));
    });
  }

  static __device__ __forceinline__ Coded encode_block(float (&x)[kBlock], std::size_t filled,
                                                       int bits, const Places& places,
                                                       lean::Seed seed, std::size_t block) {
    std::uint32_t largest = 0;
#pragma unroll
    for (int i = 0; i < kBlock; ++i) largest = max(largest, magnitude_of(x[i]));
    if (largest == 0 || largest >= kInfinityBits) return {0, 0, largest == 0 ? 0 : lean::kPoisoned};
    const lean::narrow::Draws draws = lean::narrow::Draws::of(seed, block);
    const lean::narrow::Zeros zeros = find_zeros(x, filled, bits, draws);
    if (zeros.sends_half(bits)) clear(x, zeros.cleared);
    const lean::narrow::Unit unit = lean::narrow::Unit::of(largest);
    scale(x, places, float_of(unit.inverse));
    hadamard<5>(x);
    turn<false>(x, places);
    negate(x, draws.signs);
    hadamard(x);
    const float squares = sum_of([&](int i) { return __fmul_rn(x[i], x[i]); });
    Coded coded{};
    const float product = quantise(x, squares, bits, zeros.taken, coded);
    if (bits == 1) coded.negative = (coded.negative & ~zeros.taken) | zeros.description;
    coded.large = (coded.large & ~zeros.taken) | zeros.description;
    const float step = lean::narrow::unbiased_step(squares, product, zeros.sends_half(bits));
    coded.step = lean::narrow::stored_step(bits_of(__fmul_rn(step, float_of(unit.size))),
                                           zeros.flags, draws);
    return coded;
  }

  /// The block has no zeros, and no element of it can overflow.
  static __device__ bool is_ordinary(const Coded& coded) { return coded.step < lean::kHugeStep; }

  template <bool kIsOrdinary>
  static __device__ __forceinline__ void decode_block(const Coded& coded, int bits,
                                                      const Places& places, lean::Seed seed,
                                                      std::size_t block, float (&x)[kBlock]) {
    const std::uint32_t step = lean::narrow::step_of(coded.step);
    const lean::narrow::Draws draws = lean::narrow::Draws::of(seed, block);
    const lean::narrow::Zeros zeros = lean::narrow::Zeros::read(
        kIsOrdinary ? 0 : coded.step, bits == 1 ? coded.negative : coded.large, bits, draws);
    const Levels levels(bits);
#pragma unroll
    for (int i = 0; i < kBlock; ++i) x[i] = levels.of(has(coded.large, i), has(zeros.taken, i));
    negate(x, coded.negative);
    hadamard(x);
    negate(x, draws.signs);
    turn<true>(x, places);
    hadamard<5>(x);
    scale_back(x, step, places.signs);
    if constexpr (!kIsOrdinary) {
#pragma unroll
      for (int i = 0; i < kBlock; ++i) x[i] = finished(x[i], step, has(zeros.cleared, i));
    }
  }

  static __device__ void store_block(const Coded& coded, const lean::Layout& layout,
                                     std::size_t block, std::byte* body) {
    auto* const planes = reinterpret_cast<std::uint64_t*>(body + block * layout.block_bytes());
    planes[0] = coded.negative;
    if (layout.bits == 2) planes[1] = coded.large;
    reinterpret_cast<std::uint16_t*>(body + layout.steps_at())[block] =
        static_cast<std::uint16_t>(coded.step);
  }

  static __device__ Coded load_block(const std::byte* body, const lean::Layout& layout,
                                     std::size_t block) {
    if (block >= layout.blocks()) return {};
    const auto* const planes =
        reinterpret_cast<const std::uint64_t*>(body + block * layout.block_bytes());
    return {planes[0], layout.bits == 2 ? planes[1] : 0,
            reinterpret_cast<const std::uint16_t*>(body + layout.steps_at())[block]};
  }
};

}  // namespace tersum::gpu::lean_tile
