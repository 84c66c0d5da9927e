// A block of lean with 3, 4 or 8 bits, in the registers of one lane.
#pragma once

#include "cuda/compressors/lean_tile.cuh"

namespace tersum::gpu::lean_tile {

/// With kIsWide the codes have 8 bits, and otherwise 3 or 4.
template <bool kIsWide>
struct DitheredCodec {
  static constexpr int kWords = lean::kWords;
  /// The lowest bits of each code that lie in further words of their own.
  static constexpr int kLowBits = kIsWide ? 4 : 0;
  /// Thread blocks on a multiprocessor. With more, a decoder would spill registers.
  static constexpr int kDecodersPerSm = kIsWide ? 3 : 4;

  /// What all blocks of a payload share.
  struct alignas(16) Places {
    std::uint32_t draws[kBlock];
    /// The sign; for an encoder it is divided by 64.
    float factors[kBlock];

    constexpr void set(lean::Seed seed, std::uint32_t place, bool encodes) {
      const float size = encodes ? 1.0f / kBlock : 1;
      draws[place] = seed.of_place(place);
      factors[place] = draws[place] >> 31 != 0 ? -size : size;
    }
    __device__ float dither(int place, std::uint32_t of_block) const {
      return float_of(((draws[place] + of_block) & lean::kFraction) | lean::kOne);
    }
  };

  /// A block on the wire.
  struct Coded {
    std::uint32_t words[kWords];
    std::uint32_t step;
    std::uint32_t lows[kWords];  ///< only with kIsWide
  };

  /// True if one of the first `filled` elements is zero. Then `words`, which were 0, tell all zeros.
  static __device__ __forceinline__ bool mark_zeros(const float (&x)[kBlock], std::size_t filled,
                                                    std::uint32_t (&words)[kWords]) {
    if (extreme<false>(x) != 0) return false;
    unsigned first = kBlock;
#pragma unroll
    for (int i = kBlock - 1; i >= 0; --i) {
      if (x[i] != 0) continue;
      words[i % kWords] |= 1u << i / kWords;
      first = i;
    }
    if (first < filled) return true;
#pragma unroll
    for (std::uint32_t& word : words) word = 0;
    return false;
  }

  static __device__ __forceinline__ Coded encode_block(float (&x)[kBlock], std::size_t filled,
                                                       int bits, const Places& places,
                                                       lean::Seed seed, std::size_t block) {
    const std::uint32_t of_block = seed.of_block(block);
    Coded coded{};
    const bool masked = mark_zeros(x, filled, coded.words);
#pragma unroll
    for (int i = 0; i < kBlock; ++i) x[i] = __fmul_rn(x[i], places.factors[i]);
    hadamard(x);
    // Each result depends on each element, so one tells whether all are finite.
    if (magnitude_of(x[0]) >= kInfinityBits) return {{}, lean::kPoisoned, {}};
    const float largest = extreme<true>(x);
    if (largest == 0) return {};
    const int width = masked ? bits - 1 : bits;
    const std::uint32_t step =
        lean::step_above(bits_of(__fmul_rn(largest, lean::inverse_reach(width))));
    const float inverse = __frcp_rn(float_of(step << 16));
    const float rounder = lean::kRounder + static_cast<float>(lean::centre(width));
    // Codes are added with the rounder's bits above them, which are taken off once.
    const std::uint32_t levels = 1u << (width - kLowBits);
    std::uint32_t rounders = 0;
#pragma unroll
    for (int k = 7; k >= 0; --k) {
      rounders = rounders * levels + (kIntegerOffsetBits >> kLowBits);
#pragma unroll
      for (int j = 0; j < kWords; ++j) {
        const int i = k * kWords + j;
        const float steps = __fadd_rn(__fmul_rn(x[i], inverse), places.dither(i, of_block));
        const std::uint32_t code = bits_of(__fadd_rn(steps, rounder));
        coded.words[j] = coded.words[j] * levels + (code >> kLowBits);
        if constexpr (kIsWide) coded.lows[j] = coded.lows[j] << kLowBits | (code & 15u);
      }
    }
#pragma unroll
    for (std::uint32_t& word : coded.words) word -= rounders;
    coded.step = masked ? step | lean::kMasked : step;
    return coded;
  }

  /// The block is not masked, and no element of it can overflow.
  static __device__ bool is_ordinary(const Coded& coded) { return coded.step < lean::kHugeStep; }

  template <bool kIsOrdinary>
  static __device__ __forceinline__ void decode_block(Coded coded, int bits, const Places& places,
                                                      lean::Seed seed, std::size_t block,
                                                      float (&x)[kBlock]) {
    const std::uint32_t of_block = seed.of_block(block);
    const std::uint32_t step = coded.step & ~lean::kMasked;
    const int width = kIsOrdinary || step == coded.step ? bits : bits - 1;
    const float rounder = lean::kRounder + static_cast<float>(lean::centre(width));
#pragma unroll
    for (int i = 0; i < kBlock; ++i) {
      std::uint32_t& word = coded.words[i % kWords];
      std::uint32_t code = (word & ((1u << (width - kLowBits)) - 1)) << kLowBits;
      word >>= width - kLowBits;
      if constexpr (kIsWide) code |= coded.lows[i % kWords] >> i / kWords * kLowBits & 15u;
      const float level = __fsub_rn(float_of(code | kIntegerOffsetBits), rounder);
      x[i] = __fsub_rn(level, places.dither(i, of_block));
    }
    hadamard(x);
    scale_back(x, step, places.factors);
    if constexpr (!kIsOrdinary) {
#pragma unroll
      for (int i = 0; i < kBlock; ++i) {
        const bool is_zero = (coded.words[i % kWords] >> i / kWords & 1) != 0 && width != bits;
        x[i] = finished(x[i], step, is_zero);
      }
    }
  }

  static __device__ void store_block(const Coded& coded, const lean::Layout& layout,
                                     std::size_t block, std::byte* body) {
    const auto& w = coded.words;
    std::byte* const at = body + block * layout.block_bytes();
    if constexpr (kIsWide) {
      const auto& low = coded.lows;
      reinterpret_cast<uint4*>(at)[2] = make_uint4(low[0], low[1], low[2], low[3]);
      reinterpret_cast<uint4*>(at)[3] = make_uint4(low[4], low[5], low[6], low[7]);
    }
    if (kIsWide || layout.bits == 4) {
      reinterpret_cast<uint4*>(at)[0] = make_uint4(w[0], w[1], w[2], w[3]);
      reinterpret_cast<uint4*>(at)[1] = make_uint4(w[4], w[5], w[6], w[7]);
    } else {
      std::uint32_t packed[6] = {};
#pragma unroll
      for (int j = 0; j < kWords; ++j) {
        packed[j / 2] |= (w[j] & 0xffffu) << (j % 2 * 16);
        packed[4 + j / 4] |= w[j] >> 16 << (j % 4 * 8);
      }
#pragma unroll
      for (int i = 0; i < 3; ++i)
        reinterpret_cast<uint2*>(at)[i] = make_uint2(packed[2 * i], packed[2 * i + 1]);
    }
    reinterpret_cast<std::uint16_t*>(body + layout.steps_at())[block] =
        static_cast<std::uint16_t>(coded.step);
  }

  static __device__ Coded load_block(const std::byte* body, const lean::Layout& layout,
                                     std::size_t block) {
    if (block >= layout.blocks()) return {};
    const std::byte* const at = body + block * layout.block_bytes();
    const std::uint32_t step =
        reinterpret_cast<const std::uint16_t*>(body + layout.steps_at())[block];
    if (kIsWide || layout.bits == 4) {
      const auto* const fours = reinterpret_cast<const uint4*>(at);
      const uint4 a = fours[0], b = fours[1];
      const uint4 c = kIsWide ? fours[2] : uint4{}, d = kIsWide ? fours[3] : uint4{};
      return {
          {a.x, a.y, a.z, a.w, b.x, b.y, b.z, b.w}, step, {c.x, c.y, c.z, c.w, d.x, d.y, d.z, d.w}};
    }
    const auto* const pairs = reinterpret_cast<const uint2*>(at);
    const uint2 a = pairs[0], b = pairs[1], c = pairs[2];
    const std::uint32_t packed[6] = {a.x, a.y, b.x, b.y, c.x, c.y};
    Coded coded{{}, step, {}};
#pragma unroll
    for (int j = 0; j < kWords; ++j) {
      coded.words[j] = (packed[j / 2] >> (j % 2 * 16) & 0xffffu) |
                       (packed[4 + j / 4] >> (j % 4 * 8) & 0xffu) << 16;
    }
    return coded;
  }
};

}  // namespace tersum::gpu::lean_tile
