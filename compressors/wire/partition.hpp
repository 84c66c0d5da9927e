// How work is shared out evenly, on CPUs and GPUs alike.
#pragma once

#include <algorithm>
#include <cstddef>

#include "compressors/wire/row_tiles.hpp"

namespace tersum::compressors {

/// `count` elements, or blocks of them, cut into `parts` parts that differ by at most one.
struct Partition {
  std::size_t count = 0;
  int parts = 1;
  std::size_t offset(int part) const noexcept {
    const auto p = static_cast<std::size_t>(part), n = static_cast<std::size_t>(parts);
    return count / n * p + std::min(p, count % n);
  }
  std::size_t size(int part) const noexcept { return offset(part + 1) - offset(part); }
};

/// Returns where share number `share` of `count` elements begins. Shares are made of tiles of `tile`
/// elements, or of blocks if that is 0.
inline std::size_t share_begin(std::size_t count, std::size_t block, std::size_t tile, int shares,
                               int share) noexcept {
  const RowTiles tiles{count, tile};
  if (tile != 0) return tiles.begin(Partition{tiles.number(), shares}.offset(share));
  const Partition blocks{count / block + (count % block != 0 ? 1 : 0), shares};
  return std::min(count, blocks.offset(share) * block);
}

}  // namespace tersum::compressors
