// How the kernels of lean access arrays: in chunks of eight adjacent elements of a block.
#pragma once

#include <cuda_bf16.h>

#include "compressors/wire/lean_format.hpp"
#include "cuda/compressors/codec.cuh"

namespace tersum::gpu::lean_kernels {

namespace lean = compressors::lean;

inline constexpr int kBlock = lean::kBlock, kChunk = 8;
using Chunk = float[kChunk];

/// The elements of one payload.
struct Shape {
  lean::Layout layout;
  /// Elements that lie between the end of a row and the beginning of the next.
  std::uint32_t row_gap = 0;
};

/// Where a chunk lies in its array and among the scales.
struct Position {
  std::size_t index = 0;
  std::uint32_t tile = 0, column = 0;
  int count = 0;  ///< of its elements that exist

  /// Returns the position of the chunk that begins at element `place` of a block.
  static __device__ __forceinline__ Position of(const Shape& shape, std::uint32_t block,
                                                std::uint32_t place) {
    const lean::Layout& layout = shape.layout;
    const std::size_t first = std::size_t{block} * kBlock + place;
    if (first >= layout.count) return {};
    const int count = static_cast<int>(min(layout.count - first, std::size_t{kChunk}));
    if (layout.columns == 0) return {first, 0, 0, count};
    static_assert(lean::kTileRows == kBlock);  // So a tile has as many blocks as columns.
    const std::uint32_t tile = block / layout.columns;
    const std::uint32_t in_tile = block % layout.columns * kBlock + place;
    const std::size_t row = std::size_t{tile} * lean::kTileRows + in_tile / layout.columns;
    return {first + row * shape.row_gap,
            min(tile, static_cast<std::uint32_t>(layout.tile_count - 1)), in_tile % layout.columns,
            count};
  }

  /// True if the chunk is complete, has no gap, and allows accesses of 16 bytes.
  __device__ bool is_vector(const Shape& shape, const void* address) const {
    return count == kChunk && reinterpret_cast<std::uintptr_t>(address) % 16 == 0 &&
           (shape.row_gap == 0 || column + kChunk <= shape.layout.columns);
  }

  /// Moves on to the next element.
  __device__ void advance(const Shape& shape) {
    ++index;
    if (++column != shape.layout.columns) return;
    column = 0;
    index += shape.row_gap;
  }
};

/// Converts the two 16-bit floats of a word.
__device__ __forceinline__ float2 widen(std::uint32_t pair, DType dtype) {
  if (dtype == DType::BFloat16) return make_float2(float_of(pair << 16), float_of(pair & ~0xffffu));
  return make_float2(__half2float(__ushort_as_half(static_cast<std::uint16_t>(pair))),
                     __half2float(__ushort_as_half(static_cast<std::uint16_t>(pair >> 16))));
}

__device__ __forceinline__ void widen(const std::uint32_t (&pairs)[kChunk / 2], DType dtype,
                                      Chunk& x) {
#pragma unroll
  for (int i = 0; i < kChunk / 2; ++i) {
    const float2 both = widen(pairs[i], dtype);
    x[2 * i] = both.x;
    x[2 * i + 1] = both.y;
  }
}

/// Converts two floats to 16 bits each, and rounds to nearest even.
__device__ __forceinline__ std::uint32_t narrow(float first, float second, DType dtype) {
  if (dtype == DType::BFloat16) {
    const __nv_bfloat162_raw pair = __floats2bfloat162_rn(first, second);
    return pair.x | std::uint32_t{pair.y} << 16;
  }
  const __half2_raw pair = __floats2half2_rn(first, second);
  return pair.x | std::uint32_t{pair.y} << 16;
}

/// The bits of a chunk as they are in memory. Loading does not wait for them, and to_floats() does.
struct Loaded {
  std::uint32_t words[kChunk];

  __device__ __forceinline__ void to_floats(DType dtype, Chunk& x) const {
    const std::uint32_t pairs[kChunk / 2] = {words[0], words[1], words[2], words[3]};
    if (dtype == DType::BFloat16) return widen(pairs, DType::BFloat16, x);
    if (dtype == DType::Float16) return widen(pairs, DType::Float16, x);
#pragma unroll
    for (int i = 0; i < kChunk; ++i) x[i] = float_of(words[i]);
  }
};

template <class Element>
__device__ __forceinline__ Loaded load_as(const void* array, const Shape& shape, Position at) {
  constexpr int kPerWord = 4 / sizeof(Element);
  const auto* const elements = static_cast<const Element*>(array);
  if (at.is_vector(shape, elements + at.index)) {
    const auto* const vectors = reinterpret_cast<const uint4*>(elements + at.index);
    const uint4 a = vectors[0], b = kPerWord == 1 ? vectors[1] : uint4{};
    return {{a.x, a.y, a.z, a.w, b.x, b.y, b.z, b.w}};
  }
  Loaded loaded{};
#pragma unroll
  for (int i = 0; i < kChunk; ++i, at.advance(shape)) {
    if (i < at.count)
      loaded.words[i / kPerWord] |= std::uint32_t{elements[at.index]} << (i % kPerWord * 16);
  }
  return loaded;
}

/// Reads a chunk of fp32, fp16 or bf16. Elements beyond the end of the array are zero.
__device__ __forceinline__ Loaded load(const void* array, DType dtype, const Shape& shape,
                                       const Position& at) {
  return dtype == DType::Float32 ? load_as<std::uint32_t>(array, shape, at)
                                 : load_as<std::uint16_t>(array, shape, at);
}

template <class Element>
__device__ __forceinline__ void store_as(const std::uint32_t (&w)[kChunk], void* array,
                                         const Shape& shape, Position at) {
  constexpr int kPerWord = 4 / sizeof(Element);
  auto* const elements = static_cast<Element*>(array);
  if (at.is_vector(shape, elements + at.index)) {
    auto* const vectors = reinterpret_cast<uint4*>(elements + at.index);
    vectors[0] = make_uint4(w[0], w[1], w[2], w[3]);
    if (kPerWord == 1) vectors[1] = make_uint4(w[4], w[5], w[6], w[7]);
    return;
  }
#pragma unroll
  for (int i = 0; i < kChunk; ++i, at.advance(shape)) {
    if (i < at.count)
      elements[at.index] = static_cast<Element>(w[i / kPerWord] >> (i % kPerWord * 16));
  }
}

/// Writes the elements of a chunk that exist.
__device__ __forceinline__ void store(const Chunk& x, void* array, DType dtype, const Shape& shape,
                                      const Position& at) {
  std::uint32_t words[kChunk];
  if (dtype == DType::Float32) {
#pragma unroll
    for (int i = 0; i < kChunk; ++i) words[i] = bits_of(x[i]);
    return store_as<std::uint32_t>(words, array, shape, at);
  }
#pragma unroll
  for (int i = 0; i < kChunk / 2; ++i) words[i] = narrow(x[2 * i], x[2 * i + 1], dtype);
  store_as<std::uint16_t>(words, array, shape, at);
}

}  // namespace tersum::gpu::lean_kernels
