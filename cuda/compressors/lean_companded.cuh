// The blocks of lean with 3, 4 or 8 bits. Four lanes share a block, and each has one chunk of its
// first half and one of its second half, whose codes share their bytes.
#pragma once

#include "compressors/wire/lean_companded.hpp"
#include "cuda/compressors/lean_chunks.cuh"

namespace tersum::gpu::lean_kernels {

namespace companded = lean::companded;

template <int kBits>
struct CompandedCodec {
  /// Chunks of a lane, and blocks of a warp.
  static constexpr int kChunks = 2, kBlocks = 8;
  /// Thread blocks on a multiprocessor. With more, the kernels would spill registers.
  static constexpr int kEncodersPerSm = 8, kDecodersPerSm = 6;
  struct Shared {};

  static __device__ std::uint32_t quarter() { return threadIdx.x % 4; }
  /// Return the block in the warp and the place in the block of one of this lane's chunks.
  static __device__ std::uint32_t block_of(int /*chunk*/) { return threadIdx.x % 32 / 4; }
  static __device__ std::uint32_t place_of(int chunk) { return 32 * chunk + kChunk * quarter(); }

  /// Calls use(chunk, i, random) for each element of this lane, with the bits of its dither.
  template <class Use>
  static __device__ __forceinline__ void for_each(lean::Seed seed, std::uint32_t block, Use use) {
    constexpr std::uint32_t kNext = companded::multiplier_of(1), k8 = companded::multiplier_of(8),
                            k16 = companded::multiplier_of(16), k32 = companded::multiplier_of(32);
    std::uint32_t first = companded::random_bits_of(seed, block);
    first *= (quarter() % 2 == 0 ? 1 : k8) * (quarter() < 2 ? 1 : k16);
#pragma unroll
    for (int chunk = 0; chunk < kChunks; ++chunk, first *= k32) {
      std::uint32_t random = first;
#pragma unroll
      for (int i = 0; i < kChunk; ++i, random *= kNext) use(chunk, i, random);
    }
  }

  /// The codes of a lane, as bytes in the order of the wire. Only 8 bits need the last two words.
  struct Codes {
    std::uint32_t words[4] = {};

    static constexpr int word_of(int chunk, int i) { return (kBits == 8 ? 2 * chunk : 0) + i / 4; }
    static constexpr int shift_of(int chunk, int i) { return i % 4 * 8 + kBits % 8 * chunk; }
    __device__ std::uint32_t get(int chunk, int i) const {
      return words[word_of(chunk, i)] >> shift_of(chunk, i) & ((1u << kBits) - 1);
    }
    __device__ void set(int chunk, int i, std::uint32_t code) {
      words[word_of(chunk, i)] += code << shift_of(chunk, i);
    }

    __device__ __forceinline__ void store(std::byte* block) const {
      if constexpr (kBits == 3) {
        const std::uint32_t a = companded::packed(words[0]), b = companded::packed(words[1]);
        reinterpret_cast<std::uint32_t*>(block)[quarter()] = (a & 0xffffu) | b << 16;
        reinterpret_cast<std::uint16_t*>(block)[8 + quarter()] =
            static_cast<std::uint16_t>(a >> 16 | b >> 16 << 8);
      } else {
        auto* const pairs = reinterpret_cast<uint2*>(block) + quarter();
        pairs[0] = make_uint2(words[0], words[1]);
        if constexpr (kBits == 8) pairs[4] = make_uint2(words[2], words[3]);
      }
    }

    static __device__ __forceinline__ Codes load(const std::byte* block) {
      if constexpr (kBits == 3) {
        const std::uint32_t low = reinterpret_cast<const std::uint32_t*>(block)[quarter()];
        const std::uint32_t high = reinterpret_cast<const std::uint16_t*>(block)[8 + quarter()];
        return {{companded::unpacked((low & 0xffffu) | (high & 0xffu) << 16),
                 companded::unpacked(low >> 16 | high >> 8 << 16)}};
      } else {
        const auto* const pairs = reinterpret_cast<const uint2*>(block) + quarter();
        const uint2 a = pairs[0], b = kBits == 8 ? pairs[4] : uint2{};
        return {{a.x, a.y, b.x, b.y}};
      }
    }
  };

  /// Encodes the warp's blocks, which begin with block `first`. All lanes call it.
  static __device__ __forceinline__ void encode(const Chunk (&x)[kChunks],
                                                const lean::Layout& layout, lean::Seed seed,
                                                std::uint32_t first, Shared&, std::byte* body) {
    companded::Statistics statistics;
#pragma unroll
    for (int i = 0; i < kChunks * kChunk; ++i) statistics.add(x[i / kChunk][i % kChunk]);
    for (int lanes = 1; lanes < 4; lanes *= 2) {
      const companded::Statistics other{__shfl_xor_sync(kAllLanes, statistics.largest, lanes),
                                        __shfl_xor_sync(kAllLanes, statistics.sums, lanes)};
      statistics = {max(statistics.largest, other.largest), statistics.sums + other.sums};
    }
    const std::uint32_t block = first + block_of(0);
    if (block >= layout.blocks()) return;
    const std::size_t count = min(layout.count - std::size_t{block} * kBlock, lean::kBlock);
    const auto metadata = companded::metadata_of<kBits>(statistics, static_cast<int>(count));
    const auto encoder = companded::Encoder<kBits>::of(metadata);
    Codes codes;
    for_each(seed, block, [&](int chunk, int i, std::uint32_t random) {
      codes.set(chunk, i, encoder(x[chunk][i], random));
    });
    (metadata.is_finite() ? codes : Codes{}).store(body + std::size_t{block} * 8 * kBits);
    if (quarter() == 0)
      reinterpret_cast<std::uint16_t*>(body + layout.metadata_at())[block] =
          static_cast<std::uint16_t>(metadata.bits);
  }

  /// Decodes the warp's blocks, which begin with block `first`.
  static __device__ __forceinline__ void decode(const std::byte* body, const lean::Layout& layout,
                                                lean::Seed seed, std::uint32_t first, Shared&,
                                                Chunk (&x)[kChunks]) {
    // Lanes beyond the end repeat the last block, and store nothing of it.
    const std::uint32_t block =
        min(first + block_of(0), static_cast<std::uint32_t>(layout.blocks() - 1));
    const Codes codes = Codes::load(body + std::size_t{block} * 8 * kBits);
    const auto decoder = companded::Decoder<kBits>::of(
        {reinterpret_cast<const std::uint16_t*>(body + layout.metadata_at())[block]});
    for_each(seed, block, [&](int chunk, int i, std::uint32_t random) {
      x[chunk][i] = decoder.value(codes.get(chunk, i), random);
    });
    if (decoder.is_ordinary()) return;
#pragma unroll
    for (int i = 0; i < kChunks * kChunk; ++i) {
      float& value = x[i / kChunk][i % kChunk];
      value = decoder.finished(value, codes.get(i / kChunk, i % kChunk));
    }
  }
};

}  // namespace tersum::gpu::lean_kernels
