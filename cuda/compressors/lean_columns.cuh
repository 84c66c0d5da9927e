// The column scales of lean. One kernel writes them into the payload, and the encoder and the
// decoder read them there. compressors/kernels/lean_columns.cpp adds in the same order on CPUs.
#pragma once

#include "cuda/compressors/lean_chunks.cuh"

namespace tersum::gpu::lean_kernels {

/// Returns the statistics of the `rows` elements that begin at `column` and are `stride` apart.
template <DType kType, class Element>
__device__ __forceinline__ lean::Column measure_column(const Element* column, std::uint32_t rows,
                                                       std::uint32_t stride) {
  constexpr std::uint32_t kLoadsInFlight = 32;
  float sums[lean::kSums] = {};
  const auto add = [&](std::uint32_t row, std::uint32_t bits) {
    const float x = kType == DType::Float32 ? float_of(bits) : widen(bits, kType).x;
    sums[row % lean::kSums] += lean::square_of(x);
  };
  for (; rows >= kLoadsInFlight; rows -= kLoadsInFlight, column += kLoadsInFlight * stride) {
    std::uint32_t x[kLoadsInFlight];
#pragma unroll
    for (std::uint32_t i = 0; i < kLoadsInFlight; ++i) x[i] = column[i * stride];
#pragma unroll
    for (std::uint32_t i = 0; i < kLoadsInFlight; ++i) add(i, x[i]);
  }
  if (rows > 0) {
    std::uint32_t x[kLoadsInFlight];
#pragma unroll
    for (std::uint32_t i = 0; i < kLoadsInFlight; ++i) x[i] = i < rows ? column[i * stride] : 0;
#pragma unroll
    for (std::uint32_t i = 0; i < kLoadsInFlight; ++i)
      if (i < rows) add(i, x[i]);
  }
  return lean::Column::of(sums[0], sums[1], sums[2], sums[3]);
}

__device__ __forceinline__ lean::Column measure_column(const void* input, DType dtype,
                                                       const Shape& shape, std::uint32_t tile,
                                                       std::uint32_t column) {
  const lean::Layout& layout = shape.layout;
  if (column >= layout.columns) return {};
  const std::uint32_t stride = layout.columns + shape.row_gap;
  const std::size_t first_row = tile * lean::kTileRows, first = first_row * stride + column;
  std::uint32_t rows = lean::kTileRows;
  if (tile + 1 == layout.tile_count) {
    const auto rest = static_cast<std::uint32_t>(layout.count - first_row * layout.columns);
    rows = (rest + layout.columns - 1 - column) / layout.columns;
  }
  const auto* const halves = static_cast<const std::uint16_t*>(input) + first;
  if (dtype == DType::BFloat16) return measure_column<DType::BFloat16>(halves, rows, stride);
  if (dtype == DType::Float16) return measure_column<DType::Float16>(halves, rows, stride);
  return measure_column<DType::Float32>(static_cast<const std::uint32_t*>(input) + first, rows,
                                        stride);
}

/// Writes the scales of group number `group` of a payload, whose columns are the lanes of this
/// warp. All lanes call it.
__device__ __forceinline__ void measure_group(const void* input, DType dtype, const Shape& shape,
                                              std::uint32_t group, std::byte* body) {
  static_assert(lean::kBaseColumns == 32);
  const lean::Layout& layout = shape.layout;
  const auto groups = static_cast<std::uint32_t>(lean::bases_for(layout.columns));
  const std::uint32_t tile = group / groups, column = group % groups * 32 + threadIdx.x % 32;
  if (tile >= layout.tile_count) return;
  const lean::Column own = measure_column(input, dtype, shape, tile, column);
  const auto sum = [](std::int32_t term) {
    return static_cast<std::int32_t>(warp_sum(static_cast<std::uint32_t>(term)));
  };
  lean::ColumnGroup all{own.squares, sum(own.count())};
  auto* const words = reinterpret_cast<std::uint32_t*>(body + layout.scale_words_at(tile));
  if (layout.is_thin()) {
    const unsigned word =
        __ballot_sync(kAllLanes, lean::is_small(own, all.mean_of(sum(own.log()))));
    if (column % 32 == 0) words[column / 32] = word;
    return;
  }
  for (int lanes = 16; lanes > 0; lanes /= 2)
    all.squares += __shfl_xor_sync(kAllLanes, all.squares, lanes);
  const std::uint32_t exponent =
      lean::exponent_for(own, all.mean_of(sum(own.excess())), all.mean_squares());
  const std::uint32_t base = lean::base_for(warp_max(exponent));
  std::uint32_t word = lean::part_of_word(exponent, base, column);
  for (int lanes = 1; lanes < int{lean::kWordColumns}; lanes *= 2)
    word |= __shfl_xor_sync(kAllLanes, word, lanes);
  if (column >= layout.columns || column % lean::kWordColumns != 0) return;
  words[column / lean::kWordColumns] = word;
  if (column % 32 == 0) body[layout.scale_bases_at(tile) + column / 32] = std::byte(base);
}

/// The exponents of the scales of a chunk, one in each byte.
struct Scales {
  std::uint32_t halves[2] = {0x7f7f7f7f, 0x7f7f7f7f};

  /// Reads those of the eight columns from 8 * `word` on.
  static __device__ __forceinline__ Scales of_word(const std::byte* body,
                                                   const lean::Layout& layout, std::uint32_t tile,
                                                   std::uint32_t word) {
    constexpr std::uint32_t kEachByte = 0x01010101;
    const std::byte* const words = body + layout.scale_words_at(tile);
    if (layout.is_thin()) {
      const auto flags = static_cast<std::uint32_t>(words[word]);
      const auto spread = [](std::uint32_t four) {
        return 127 * kEachByte - lean::kThinOctaves * (four * 0x00204081u & kEachByte);
      };
      return {{spread(flags & 15), spread(flags >> 4)}};
    }
    const std::uint32_t own = reinterpret_cast<const std::uint32_t*>(words)[word];
    const auto base = static_cast<std::uint32_t>(body[layout.scale_bases_at(tile) + word / 4]);
    const std::uint32_t bases = (base & lean::kBaseMask) * kEachByte;
    return {{bases + (own & 15 * kEachByte), bases + (own >> 4 & 15 * kEachByte)}};
  }

  static __device__ __forceinline__ Scales of(const std::byte* body, const lean::Layout& layout,
                                              const Position& at) {
    static_assert(kChunk == lean::kWordColumns);
    if (layout.columns == 0) return {};
    if (layout.columns % kChunk == 0) return of_word(body, layout, at.tile, at.column / kChunk);
    // The chunk may reach into the next word, and across the end of a row.
    std::uint64_t all = 0;
#pragma unroll 1
    for (std::uint32_t done = 0, column = at.column; done < kChunk;) {
      const Scales some = of_word(body, layout, at.tile, column / kChunk);
      const std::uint32_t count = min(kChunk - column % kChunk, layout.columns - column);
      const std::uint64_t both = some.halves[0] | std::uint64_t{some.halves[1]} << 32;
      all |= (both >> column % kChunk * 8 & ~std::uint64_t{0} >> (64 - 8 * count)) << 8 * done;
      done += count;
      column = column + count == layout.columns ? 0 : column + count;
    }
    return {{static_cast<std::uint32_t>(all), static_cast<std::uint32_t>(all >> 32)}};
  }

  __device__ Scales inverted() const {
    constexpr std::uint32_t kOnes = lean::kExponentsOfOne * 0x01010101u;
    return {{kOnes - halves[0], kOnes - halves[1]}};
  }

  __device__ __forceinline__ void apply(Chunk& x) const {
#pragma unroll
    for (int i = 0; i < kChunk; ++i) x[i] *= float_of((halves[i / 4] >> i % 4 * 8 & 0xffu) << 23);
  }
};

}  // namespace tersum::gpu::lean_kernels
