// A block of lean with 1 or 2 bits, in the registers of one lane. Every operation is that of
// compressors/kernels/lean_narrow.cpp, in the same order, so the results are bitwise identical.
#pragma once

#include <cfloat>

#include "compressors/wire/lean_narrow.hpp"
#include "cuda/compressors/lean_chunks.cuh"

namespace tersum::gpu::lean_kernels {

/// The Hadamard transform of each run of 2^kStages places.
template <int kStages = 6>
__device__ __forceinline__ void hadamard(float (&x)[kBlock]) {
#pragma unroll
  for (int stage = 0; stage < kStages; ++stage) {
#pragma unroll
    for (int pair = 0; pair < kBlock / 2; ++pair) {
      const int distance = 1 << stage, low = pair / distance * 2 * distance + pair % distance;
      const float a = x[low], b = x[low + distance];
      x[low] = __fadd_rn(a, b);
      x[low + distance] = __fsub_rn(a, b);
    }
  }
}

/// x = x * step * sign, and +0 if the step is 0.
__device__ __forceinline__ void scale_back(float (&x)[kBlock], std::uint32_t step,
                                           const float (&signs)[kBlock]) {
  const float zero = step == 0 ? 0.0f : -0.0f;  // adding -0 changes no bit
#pragma unroll
  for (int i = 0; i < kBlock; ++i)
    x[i] = __fmaf_rn(__fmul_rn(x[i], float_of(step << 16)), signs[i], zero);
}

/// A decoded element of a block that may have zeros, overflow or be poisoned.
__device__ __forceinline__ float finished(float value, std::uint32_t step, bool is_zero) {
  if (step >= lean::narrow::kNotFinite) return float_of(kPoisonBits);
  return is_zero ? 0.0f : fminf(fmaxf(value, -FLT_MAX), FLT_MAX);
}

/// The largest or the smallest magnitude, in four chains side by side. Ignores NaN.
template <bool kLargest>
__device__ __forceinline__ float extreme(const float (&x)[kBlock]) {
  const auto better = [](float a, float b) { return kLargest ? fmaxf(a, b) : fminf(a, b); };
  float best[4] = {fabsf(x[0]), fabsf(x[1]), fabsf(x[2]), fabsf(x[3])};
#pragma unroll
  for (int i = 4; i < kBlock; ++i) best[i % 4] = better(best[i % 4], fabsf(x[i]));
  return better(better(best[0], best[1]), better(best[2], best[3]));
}

struct NarrowCodec {
  static constexpr int kHalf = kBlock / 2;
  /// Chunks of a lane, and blocks of a warp.
  static constexpr int kChunks = kBlock / kChunk, kBlocks = 32;
  /// Thread blocks on a multiprocessor. With more, the kernels would spill registers.
  static constexpr int kEncodersPerSm = 3, kDecodersPerSm = 2;

  /// The part of the rotation that all blocks of a payload share.
  struct alignas(16) Places {
    float signs[kBlock];
    lean::narrow::Turn turns[kHalf];

    __device__ void set(lean::Seed seed, std::uint32_t place) {
      const std::uint32_t draw = seed.of_place(place);
      signs[place] = draw >> 31 != 0 ? -1.0f : 1.0f;
      if (place < kHalf) turns[place] = lean::narrow::Turn::of(draw);
    }
  };

  /// A warp accesses memory in whole lines, and passes its blocks to their lanes through this.
  struct Shared {
    float4 blocks[kBlocks][kBlock / 4 + 1];  // The padding keeps the lanes on different banks.
    Places places;

    /// Waits until the warp has finished with the contents, and sets `places`.
    __device__ void begin(lean::Seed seed) {
      __syncwarp();
      places.set(seed, threadIdx.x % 32);
      places.set(seed, threadIdx.x % 32 + 32);
    }
    template <int kCount>
    __device__ __forceinline__ void put(const float (&x)[kCount], unsigned block, unsigned place) {
#pragma unroll
      for (int i = 0; i < kCount; i += 4)
        blocks[block][(place + i) / 4] = make_float4(x[i], x[i + 1], x[i + 2], x[i + 3]);
    }
    template <int kCount>
    __device__ __forceinline__ void get(float (&x)[kCount], unsigned block, unsigned place) const {
#pragma unroll
      for (int i = 0; i < kCount; i += 4) {
        const float4 four = blocks[block][(place + i) / 4];
        x[i] = four.x;
        x[i + 1] = four.y;
        x[i + 2] = four.z;
        x[i + 3] = four.w;
      }
    }
  };

  /// Return the block in the warp and the place in the block of one of this lane's chunks.
  static __device__ std::uint32_t block_of(int chunk) { return 4 * chunk + threadIdx.x % 32 / 8; }
  static __device__ std::uint32_t place_of(int /*chunk*/) { return threadIdx.x % 8 * kChunk; }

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
    if (largest == 0 || largest >= kInfinityBits)
      return {0, 0, largest == 0 ? 0 : lean::narrow::kPoisoned};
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
  static __device__ bool is_ordinary(const Coded& coded) {
    return coded.step < lean::narrow::kHugeStep;
  }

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
    reinterpret_cast<std::uint16_t*>(body + layout.metadata_at())[block] =
        static_cast<std::uint16_t>(coded.step);
  }

  static __device__ Coded load_block(const std::byte* body, const lean::Layout& layout,
                                     std::size_t block) {
    if (block >= layout.blocks()) return {};
    const auto* const planes =
        reinterpret_cast<const std::uint64_t*>(body + block * layout.block_bytes());
    return {planes[0], layout.bits == 2 ? planes[1] : 0,
            reinterpret_cast<const std::uint16_t*>(body + layout.metadata_at())[block]};
  }

  /// Encodes the warp's blocks, which begin with block `first`. All lanes call it.
  static __device__ __forceinline__ void encode(const Chunk (&chunks)[kChunks],
                                                const lean::Layout& layout, lean::Seed seed,
                                                std::uint32_t first, Shared& shared,
                                                std::byte* body) {
    shared.begin(seed);
#pragma unroll
    for (int c = 0; c < kChunks; ++c) shared.put(chunks[c], block_of(c), place_of(c));
    __syncwarp();
    const std::size_t block = first + threadIdx.x % 32;
    if (block >= layout.blocks()) return;
    float x[kBlock];
    shared.get(x, threadIdx.x % 32, 0);
    const std::size_t filled = layout.count - block * kBlock;
    store_block(encode_block(x, filled, layout.bits, shared.places, seed, block), layout, block,
                body);
  }

  /// Decodes the warp's blocks, which begin with block `first`. All lanes call it.
  static __device__ __forceinline__ void decode(const std::byte* body, const lean::Layout& layout,
                                                lean::Seed seed, std::uint32_t first,
                                                Shared& shared, Chunk (&chunks)[kChunks]) {
    const std::size_t block = first + threadIdx.x % 32;
    const Coded coded = load_block(body, layout, block);
    shared.begin(seed);
    __syncwarp();
    float x[kBlock];
    if (__all_sync(kAllLanes, is_ordinary(coded)))
      decode_block<true>(coded, layout.bits, shared.places, seed, block, x);
    else
      decode_block<false>(coded, layout.bits, shared.places, seed, block, x);
    shared.put(x, threadIdx.x % 32, 0);
    __syncwarp();
#pragma unroll
    for (int c = 0; c < kChunks; ++c) shared.get(chunks[c], block_of(c), place_of(c));
  }
};

}  // namespace tersum::gpu::lean_kernels
