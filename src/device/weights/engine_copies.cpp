#include "src/device/weights/engine_copies.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <utility>

#include "cuda/core/error.hpp"

namespace tersum::delta {
namespace {

/// Calls visit(first byte, bytes) for each run.
template <class Visit>
void for_each_run(const gpu::TileSet& tiles, std::size_t bytes, Visit visit) {
  constexpr std::size_t kTileBytes = gpu::WeightPiece::kTileBytes;
  const std::size_t count = gpu::WeightPiece::tiles_of(bytes);
  for (std::size_t tile = 0; tile < count; ++tile) {
    const std::size_t first = tile;
    while (tile < count && tiles.has(tile)) ++tile;
    if (tile > first)
      visit(first * kTileBytes, std::min(bytes, tile * kTileBytes) - first * kTileBytes);
  }
}

}  // namespace

void EngineCopies::add(std::byte* to, const std::byte* from, std::size_t bytes) {
  const auto is_continued = [&](const Copy& copy) {
    return copy.to + copy.bytes == to && copy.from + copy.bytes == from;
  };
  const auto earlier = std::find_if(copies_.rbegin(), copies_.rend(), is_continued);
  if (earlier != copies_.rend())
    earlier->bytes += bytes;
  else
    copies_.push_back({to, from, bytes});
}

void EngineCopies::add(std::byte* to, const std::byte* from, std::size_t bytes,
                       const gpu::TileSet& tiles) {
  for_each_run(tiles, bytes, [&](std::size_t first, std::size_t length) {
    add(to + first, from + first, length);
  });
}

bool EngineCopies::start(gpu::StreamView stream) {
  const std::vector<Copy> copies = std::exchange(copies_, {});
  for (const Copy& copy : copies)
    gpu::check(cudaMemcpyAsync(copy.to, copy.from, copy.bytes, cudaMemcpyDefault, stream.get()),
               "cudaMemcpyAsync");
  return !copies.empty();
}

std::size_t runs_in(const gpu::TileSet& tiles, std::size_t bytes) noexcept {
  std::size_t runs = 0;
  for_each_run(tiles, bytes, [&](std::size_t /*first*/, std::size_t /*length*/) { ++runs; });
  return runs;
}

}  // namespace tersum::delta
