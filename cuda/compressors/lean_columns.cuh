// The scales of the columns of lean. One kernel writes them into the payload, and those of the
// blocks read them there. compressors/kernels/lean_columns.cpp has the same sums for CPUs.
#pragma once

#include "cuda/compressors/lean_tile.cuh"

namespace tersum::gpu::lean_tile {

/// Returns element `index` of an array, widened to fp32. It stays in the cache for the encoder.
template <DType kType>
__device__ inline float element_at(const void* array, std::size_t index) {
  float x[2];
  widen<kType>(static_cast<const typename Tile<kType>::Bits*>(array)[index], x);
  return x[0];
}

/// Writes the base and the words of group number `group` of the payload, whose columns are this
/// warp's lanes. All lanes of the warp call it.
template <DType kType>
__device__ inline void measure_group(const void* input, const lean::Layout& layout,
                                     std::uint32_t group, std::byte* body) {
  static_assert(lean::kBaseColumns == 32);
  constexpr int kLoadsInFlight = 16;
  const std::uint32_t columns = layout.columns;
  const auto groups = static_cast<std::uint32_t>(lean::bases_for(columns));
  const std::uint32_t tile = group / groups, column = group % groups * 32 + threadIdx.x % 32;
  if (tile >= layout.tile_count) return;
  const std::size_t size = lean::kTileRows * columns;
  const std::size_t end = tile + 1 == layout.tile_count ? layout.count : (tile + 1) * size;
  float sums[lean::kSums] = {};
  const auto add = [&](int row, float value) {
    float& sum = sums[row % lean::kSums];
    sum = __fadd_rn(sum, lean::square_of(value));
  };
  std::size_t at = column < columns ? tile * size + column : end;
  for (; at + (kLoadsInFlight - 1) * std::size_t{columns} < end; at += kLoadsInFlight * columns) {
    float x[kLoadsInFlight];
#pragma unroll
    for (int i = 0; i < kLoadsInFlight; ++i) x[i] = element_at<kType>(input, at + i * columns);
#pragma unroll
    for (int i = 0; i < kLoadsInFlight; ++i) add(i, x[i]);
  }
  for (; at < end; at += lean::kSums * columns) {
#pragma unroll
    for (int i = 0; i < int{lean::kSums}; ++i)
      if (at + i * columns < end) add(i, element_at<kType>(input, at + i * columns));
  }

  const auto own = lean::Column::of(sums[0], sums[1], sums[2], sums[3]);
  lean::ColumnGroup all{own.squares, own.count(), own.excess()};
  for (int lanes = 16; lanes > 0; lanes /= 2) {
    all.squares += __shfl_xor_sync(kAllLanes, all.squares, lanes);
    all.count += __shfl_xor_sync(kAllLanes, all.count, lanes);
    all.excess += __shfl_xor_sync(kAllLanes, all.excess, lanes);
  }
  const std::uint32_t exponent =
      lean::exponent_for(own, all.mean_of(all.excess), all.mean_squares());
  std::uint32_t largest = exponent;
  for (int lanes = 1; lanes < 32; lanes *= 2)
    largest = max(largest, __shfl_xor_sync(kAllLanes, largest, lanes));
  const std::uint32_t base = lean::base_for(largest);
  std::uint32_t word = lean::part_of_word(exponent, base, column);
  for (int lanes = 1; lanes < int{lean::kWordColumns}; lanes *= 2)
    word |= __shfl_xor_sync(kAllLanes, word, lanes);
  if (column >= columns || column % lean::kWordColumns != 0) return;
  auto* const words = reinterpret_cast<std::uint32_t*>(body + layout.scale_words_at(tile));
  words[column / lean::kWordColumns] = word;
  if (column % 32 == 0) body[layout.scale_bases_at(tile) + column / 32] = std::byte(base);
}

/// Multiplies this lane's block by the scales of its columns, or by their inverses. It may use the
/// lane's row of `stage`.
template <bool kInverts>
__device__ __forceinline__ void scale_columns(const std::byte* body, const lean::Layout& layout,
                                              std::size_t block, Stage& stage, float (&x)[kBlock]) {
  static_assert(lean::kTileRows == kBlock);  // So a tile has as many blocks as columns.
  const std::uint32_t columns = layout.columns, index = static_cast<std::uint32_t>(block);
  const std::uint32_t tile =
      min(index / columns, static_cast<std::uint32_t>(layout.tile_count - 1));
  std::uint32_t column = index % columns * kBlock % columns;
  const auto* const words =
      reinterpret_cast<const std::uint32_t*>(body + layout.scale_words_at(tile));
  const auto* const bases =
      reinterpret_cast<const std::uint8_t*>(body + layout.scale_bases_at(tile));
  constexpr std::uint32_t kEachByte = 0x01010101u;
  std::uint32_t exponents[kBlock / 4];  // a byte for each place
  if (columns % kBlock == 0) {
#pragma unroll
    for (int i = 0; i < 4; ++i) {
      const uint2 pair = reinterpret_cast<const uint2*>(words + column / lean::kWordColumns)[i];
      const std::uint32_t base = (bases[column / 32 + i / 2] & lean::kBaseMask) * kEachByte;
      const std::uint32_t halves[4] = {pair.x, pair.x >> 4, pair.y, pair.y >> 4};
#pragma unroll
      for (int j = 0; j < 4; ++j) exponents[4 * i + j] = base + (halves[j] & 15 * kEachByte);
    }
  } else {  // Registers cannot be indexed in a loop, so the bytes go through shared memory.
    auto* const row = reinterpret_cast<std::uint8_t*>(stage.pieces[threadIdx.x % 32]);
#pragma unroll 4
    for (int i = 0; i < kBlock; ++i) {
      row[i] = static_cast<std::uint8_t>(
          lean::exponent_in(words[column / lean::kWordColumns], bases[column / 32], column));
      column = column + 1 == columns ? 0 : column + 1;
    }
#pragma unroll
    for (int i = 0; i < 4; ++i) {
      const uint4 piece = stage.pieces[threadIdx.x % 32][i];
      const std::uint32_t four[4] = {piece.x, piece.y, piece.z, piece.w};
#pragma unroll
      for (int j = 0; j < 4; ++j) exponents[4 * i + j] = four[j];
    }
  }
#pragma unroll
  for (int i = 0; i < kBlock; ++i) {
    const std::uint32_t four =
        kInverts ? lean::kExponentsOfOne * kEachByte - exponents[i / 4] : exponents[i / 4];
    x[i] = __fmul_rn(x[i], float_of((four >> i % 4 * 8 & 0xffu) << 23));
  }
}

}  // namespace tersum::gpu::lean_tile
