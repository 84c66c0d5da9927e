// A tile of weights in the registers of a warp: eight rows of 512 bytes, with 16 bytes for each lane.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

#include "compressors/wire/changes.hpp"
#include "cuda/delta/changes.hpp"
#include "cuda/delta/warp_sums.cuh"

namespace tersum::gpu::weights {

inline constexpr unsigned kTileBytes = WeightPiece::kTileBytes;
inline constexpr unsigned kVectorBytes = 16, kVectorWords = 8;
inline constexpr unsigned kRows = kTileBytes / (kWarpLanes * kVectorBytes);

/// Sixteen bytes. Those behind the end of the weights are zero.
struct Vector {
  std::uint32_t pairs[4];

  __device__ std::uint16_t word(unsigned i) const {
    return static_cast<std::uint16_t>(pairs[i / 2] >> i % 2 * 16);
  }
  __device__ void set_word(unsigned i, std::uint32_t value) {
    pairs[i / 2] = (pairs[i / 2] & 0xffff0000u >> i % 2 * 16) | value << i % 2 * 16;
  }
  __device__ std::uint64_t half(unsigned i) const {
    return std::uint64_t{pairs[2 * i + 1]} << 32 | pairs[2 * i];
  }
};

/// One lane's part of a tile.
struct Tile {
  Vector rows[kRows];
};

__device__ inline unsigned own_lane() {
  return threadIdx.x % kWarpLanes;
}

/// Returns where this lane's vector of `row` begins in a tile.
__device__ inline unsigned offset_of(unsigned row) {
  return (row * kWarpLanes + own_lane()) * kVectorBytes;
}

__device__ inline bool has_alignment(const void* address, std::size_t bytes) {
  return reinterpret_cast<std::uintptr_t>(address) % bytes == 0;
}

/// Reads up to 16 of the `left` bytes at an address of any alignment.
__device__ __noinline__ static Vector load_slowly(const std::byte* from, unsigned left) {
  Vector vector{};
  if (left >= kVectorBytes && has_alignment(from, kVectorBytes)) {
    const uint4 v = __ldcs(reinterpret_cast<const uint4*>(from));
    return {{v.x, v.y, v.z, v.w}};
  }
  if (left >= kVectorBytes && has_alignment(from, 2)) {
#pragma unroll
    for (unsigned i = 0; i < kVectorWords; ++i)
      vector.set_word(i, reinterpret_cast<const std::uint16_t*>(from)[i]);
    return vector;
  }
#pragma unroll
  for (unsigned i = 0; i < kVectorBytes; ++i)
    if (i < left) vector.pairs[i / 4] |= static_cast<std::uint32_t>(from[i]) << i % 4 * 8;
  return vector;
}

/// Writes up to 16 of the `left` bytes at an address of any alignment.
__device__ __noinline__ static void store_slowly(std::byte* to, unsigned left, Vector vector) {
  if (left >= kVectorBytes && has_alignment(to, kVectorBytes)) {
    const std::uint32_t* const pairs = vector.pairs;
    return __stcs(reinterpret_cast<uint4*>(to), uint4{pairs[0], pairs[1], pairs[2], pairs[3]});
  }
  if (left >= kVectorBytes && has_alignment(to, 2)) {
#pragma unroll
    for (unsigned i = 0; i < kVectorWords; ++i)
      reinterpret_cast<std::uint16_t*>(to)[i] = vector.word(i);
    return;
  }
#pragma unroll
  for (unsigned i = 0; i < kVectorBytes; ++i)
    if (i < left) to[i] = static_cast<std::byte>(vector.pairs[i / 4] >> i % 4 * 8 & 0xffu);
}

/// Reads a tile of `length` bytes.
__device__ inline Tile load_tile(const std::byte* from, unsigned length) {
  Tile tile{};
  if (length == kTileBytes && has_alignment(from, kVectorBytes)) {
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row) {
      const uint4 v = __ldcs(reinterpret_cast<const uint4*>(from + offset_of(row)));
      tile.rows[row] = {{v.x, v.y, v.z, v.w}};
    }
    return tile;
  }
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row)
    if (const unsigned at = offset_of(row); at < length)
      tile.rows[row] = load_slowly(from + at, length - at);
  return tile;
}

/// Writes a tile of `length` bytes to weights + at, unless `weights` is null.
__device__ inline void store_tile(std::byte* weights, std::size_t at, unsigned length,
                                  const Tile& tile) {
  if (weights == nullptr) return;
  std::byte* const to = weights + at;
  if (length == kTileBytes && has_alignment(to, kVectorBytes)) {
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row) {
      const Vector& v = tile.rows[row];
      __stcs(reinterpret_cast<uint4*>(to + offset_of(row)),
             uint4{v.pairs[0], v.pairs[1], v.pairs[2], v.pairs[3]});
    }
    return;
  }
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row)
    if (const unsigned offset = offset_of(row); offset < length)
      store_slowly(to + offset, length - offset, tile.rows[row]);
}

/// Adds this lane's words of a tile that begins `at` bytes into its piece.
__device__ inline void add_to_hash(compressors::changes::Hash& hash, const Tile& tile, unsigned at,
                                   unsigned length) {
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
#pragma unroll
    for (unsigned half = 0; half < 2; ++half)
      if (const unsigned offset = offset_of(row) + 8 * half; offset < length)
        hash.add(tile.rows[row].half(half), (at + offset) / 8);
  }
}

}  // namespace tersum::gpu::weights
