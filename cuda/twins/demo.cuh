// The passes that demo.hpp declares. A part of twins.cu. A thread computes one number of a transform.
// Coefficients and half-transformed numbers lie tile after tile.
#pragma once

#include "cuda/twins/chunked_topk.cuh"
#include "cuda/twins/demo.hpp"

namespace tersum::gpu::twins {
namespace dct {

using compressors::demo::Cosines;
using compressors::demo::kIndexBits;
using compressors::demo::kSide;
using compressors::demo::Tile;
using compressors::demo::Tiles;

/// Elements in the tiles before this one.
constexpr std::size_t start_of(const Tiles& tiles, const Tile& tile) {
  return tile.top * tiles.columns + tile.left * tile.height;
}

/// Where number i is, of those that lie tile after tile.
struct Spot {
  TERSUM_PASS Spot(const DemoRoom& room, std::size_t i) {
    const Tiles& tiles = room.tiles;
    const std::size_t band = i / (kSide * tiles.columns), in_band = i % (kSide * tiles.columns);
    tile = tiles.at(band, in_band / (kSide * size_of_group(band, tiles.rows, kSide)));
    row = (i - start_of(tiles, tile)) / tile.width;
    column = (i - start_of(tiles, tile)) % tile.width;
    element = (tile.top + row) * tiles.columns + tile.left + column;
    down = room.cosines + (tile.height == kSide ? 0 : 1);
    along = room.cosines + (tile.width == kSide ? 0 : 2);
  }

  Tile tile;
  std::size_t row, column;
  std::size_t element;  ///< the same place in the gradient
  const Cosines *down, *along;
};

/// As kernels::multiply_tiles(): the sum of a[j] * b[j * stride].
TERSUM_PASS inline float product(const float* a, const float* b, std::size_t stride,
                                 std::size_t count) {
  float sum = 0;
  for (std::size_t j = 0; j < count; ++j) sum += a[j] * b[j * stride];
  return sum;
}

/// `room.values` become the coefficients of `momentum`; zeros if this rank has nothing to say.
inline void forward(tersum::Stream stream, const DemoRoom& room, const float* momentum) {
  const std::size_t columns = room.tiles.columns, count = room.tiles.rows * columns;
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const Spot at(room, i);
    room.spare[i] =
        product(&at.down->by_frequency[at.row * kSide], momentum + at.element - at.row * columns,
                columns, *room.speaks != 0 ? at.tile.height : 0);
  });
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const Spot at(room, i);
    const float value =
        product(room.spare + i - at.column, &at.along->by_place[at.column], kSide, at.tile.width);
    room.values[i] = is_finite(value) ? value : float_of(kNan);
  });
}

/// The message with the largest of the coefficients in `room.values`.
inline void write(tersum::Stream stream, const DemoRoom& room, Byte* message) {
  static_assert(sizeof(ChunkedTopK::Chosen) == kChosenBytes);
  auto* const chosen = reinterpret_cast<ChunkedTopK::Chosen*>(room.chosen);
  for_each_by_warp(stream, room.tiles.count(), [=] TERSUM_PASS(std::size_t t) {
    const Tile tile = room.tiles.at(t);
    ChunkedTopK::choose(Warp{}, room.values + start_of(room.tiles, tile), tile.size(), tile.entries,
                        chosen + tile.first_entry);
  });
  const Packed values{room.tiles.entries(), 16}, indices{values.count, kIndexBits};
  for_each(stream, values.groups(), [=] TERSUM_PASS(std::size_t group) {
    values.write(message, group, [&](std::size_t n) {
      return compressors::demo::rounded(bits_of(chosen[n].value));
    });
    indices.write(message + values.bytes(), group, [&](std::size_t n) { return chosen[n].index; });
  });
}

}  // namespace dct

void demo_encode(tersum::Stream stream, const DemoRoom& room,
                 const compressors::demo::Options& options, const float* gradient,
                 const Arrays& momentum, std::uint8_t* message) {
  const std::size_t count = room.tiles.rows * room.tiles.columns;
  for_each(stream, 1, [=] TERSUM_PASS(std::size_t) { *room.speaks = 0; });
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    if (gradient[i] != 0) *room.speaks = 1;
  });
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const float before = momentum.residual[i];
    momentum.residual_next[i] = *room.speaks != 0 ? gradient[i] + options.beta * before : before;
  });
  dct::forward(stream, room, momentum.residual_next);
  dct::write(stream, room, message);
  demo_decode(stream, room, message, 0, 1, false);
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    float& next = momentum.residual_next[i];
    next = finite_or_zero(next - options.alpha * room.values[i]);
  });
}

void demo_decode(tersum::Stream stream, const DemoRoom& room, const std::uint8_t* messages,
                 std::size_t stride, int ranks, bool over_senders) {
  using dct::kSide;
  const std::size_t count = room.tiles.rows * room.tiles.columns;
  const Packed values{room.tiles.entries(), 16}, indices{values.count, dct::kIndexBits};
  for_each_by_warp(stream, room.tiles.count(), [=] TERSUM_PASS(std::size_t t) {
    const Warp warp;
    const dct::Tile tile = room.tiles.at(t);
    float* const sums = room.values + dct::start_of(room.tiles, tile);
    float* const senders = room.spare + dct::start_of(room.tiles, tile);
    warp.each(tile.size(), [&](std::size_t i) { sums[i] = senders[i] = 0; });
    for (int r = 0; r < ranks; ++r) {
      const Byte* const message = messages + static_cast<std::size_t>(r) * stride;
      warp.each(tile.entries, [&](std::size_t n) {
        const float value = float_of(values.at(message, tile.first_entry + n) << 16);
        const std::uint32_t i = indices.at(message + values.bytes(), tile.first_entry + n);
        if (value == 0) return;
        sums[i] += value;
        senders[i] += 1;
      });
    }
    warp.each(over_senders ? tile.size() : 0, [&](std::size_t i) {
      if (senders[i] != 0) sums[i] *= static_cast<float>(ranks) / senders[i];
    });
  });
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const dct::Spot at(room, i);
    room.spare[i] = dct::product(room.values + i - at.column, &at.along->by_frequency[at.column],
                                 kSide, at.tile.width);
  });
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const dct::Spot at(room, i);
    room.values[at.element] =
        dct::product(&at.down->by_place[at.row * kSide], room.spare + i - at.row * at.tile.width,
                     at.tile.width, at.tile.height);
  });
}

}  // namespace tersum::gpu::twins
