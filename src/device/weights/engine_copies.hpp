// Copies of weights by a GPU's copy engines, which cross PCIe without holding a multiprocessor.
#pragma once

#include <cstddef>
#include <vector>

#include "cuda/core/stream.hpp"
#include "cuda/delta/changes.hpp"

namespace tersum::delta {

/// Collects copies, and joins those that continue each other.
class EngineCopies {
 public:
  void add(std::byte* to, const std::byte* from, std::size_t bytes);
  /// Adds these tiles of a piece of `bytes`.
  void add(std::byte* to, const std::byte* from, std::size_t bytes, const gpu::TileSet& tiles);

  /// Puts the copies into `stream`, of the current GPU, and forgets them. Returns false if there
  /// are none. A copy behind a kernel would hold up the copies of other streams in its queue. So
  /// call it only when the kernels that make their sources have ended.
  bool start(gpu::StreamView stream);

 private:
  struct Copy {
    std::byte* to;
    const std::byte* from;
    std::size_t bytes;
  };

  std::vector<Copy> copies_;
};

/// Returns how many runs of consecutive tiles the set has in a piece of `bytes`.
std::size_t runs_in(const gpu::TileSet& tiles, std::size_t bytes) noexcept;

/// Each run takes a call of CUDA. If a piece has more runs than this, a kernel reads and writes
/// them in a pinned share itself.
inline constexpr std::size_t kMostRunsInPiece = 16;

}  // namespace tersum::delta
