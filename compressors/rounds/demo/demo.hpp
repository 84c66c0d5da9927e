// Tiles, cosines and messages of demo, for CPUs and GPUs alike. demo.cpp states the method.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

#include "compressors/wire/demo_options.hpp"

namespace tersum::compressors::demo {

inline constexpr std::size_t kSide = 64, kArea = kSide * kSide;
inline constexpr unsigned kIndexBits = 12;

struct Tile {
  std::size_t top, left, height, width;
  std::size_t first_entry, entries;  ///< in a message

  constexpr std::size_t size() const { return height * width; }
};

/// A gradient as a matrix, cut into tiles. They are counted row by row; those at the lower and the
/// right edge may be smaller.
struct Tiles {
  Tiles(std::span<const std::size_t> shape, std::size_t of_whole_tile);

  constexpr std::size_t across() const { return (columns + kSide - 1) / kSide; }
  constexpr std::size_t count() const { return (rows + kSide - 1) / kSide * across(); }
  /// Coefficients that are sent of a tile with `size` elements.
  constexpr std::size_t kept(std::size_t size) const { return (k * size + kArea - 1) / kArea; }
  constexpr std::size_t kept_in_band(std::size_t height) const {
    return columns / kSide * kept(height * kSide) + kept(height * (columns % kSide));
  }
  constexpr std::size_t entries() const {
    return rows / kSide * kept_in_band(kSide) + kept_in_band(rows % kSide);
  }
  /// Of a message: the indices begin after the values.
  constexpr std::size_t value_bytes() const { return 2 * entries(); }
  constexpr std::size_t bytes() const { return value_bytes() + (kIndexBits * entries() + 7) / 8; }

  /// The tile in row `band` and column `place` of the tiles.
  constexpr Tile at(std::size_t band, std::size_t place) const {
    const std::size_t top = band * kSide, left = place * kSide;
    const std::size_t height = rows - top < kSide ? rows - top : kSide;
    const std::size_t width = columns - left < kSide ? columns - left : kSide;
    const std::size_t before = band * kept_in_band(kSide) + place * kept(height * kSide);
    return {top, left, height, width, before, kept(height * width)};
  }
  constexpr Tile at(std::size_t number) const { return at(number / across(), number % across()); }

  std::size_t rows = 1, columns = 1, k;
};

/// The orthonormal DCT-II of some size, in rows of kSide numbers that are filled up with zeros.
struct Cosines {
  std::array<float, kArea> by_frequency, by_place;  ///< one is the other's transpose
};

/// For a size up to kSide. Any thread.
const Cosines& cosines_of(std::size_t size);

/// The bits of the nearest bfloat16 number, for those of an fp32 number that is finite or the usual NaN.
constexpr std::uint32_t rounded(std::uint32_t bits) {
  return (bits + 0x7fffU + (bits >> 16 & 1U)) >> 16;
}

/// Error Protocol unless these bytes from `rank` are a message about such tiles.
void check(const Tiles& tiles, std::span<const std::byte> message, int rank);

}  // namespace tersum::compressors::demo
