// How the rows of a matrix are grouped for methods that scale its columns, on CPUs and GPUs alike.
#pragma once

#include <cstddef>

namespace tersum::compressors {

/// `count` elements in tiles of `size`. A rest of less than half a tile joins the last one, so that
/// its scales cost little. Any run of these tiles, taken by itself, has the same tiles again.
struct RowTiles {
  std::size_t count;
  std::size_t size;

  constexpr std::size_t number() const noexcept {
    const std::size_t nearest = (count + size / 2) / size;
    return nearest == 0 && count > 0 ? 1 : nearest;
  }
  /// Returns the first element of a tile, or `count` behind the last one.
  constexpr std::size_t begin(std::size_t tile) const noexcept {
    return tile < number() ? tile * size : count;
  }
  /// Returns the tile of an element.
  constexpr std::size_t of(std::size_t element) const noexcept {
    return element / size < number() ? element / size : number() - 1;
  }
};

}  // namespace tersum::compressors
