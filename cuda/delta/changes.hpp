// Kernels that find and apply the changes of weights. compressors/wire/changes.hpp has the layout.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/changes.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// A kernel's task for one piece of weights, and its result.
struct WeightPiece {
  /// The most bytes that the records of a piece take.
  static constexpr std::size_t kRoom =
      compressors::changes::kTilesInPiece * compressors::changes::kRecordBytes;
  /// One block of a kernel works on a section of so many tiles at a time.
  static constexpr std::size_t kSectionTiles = 64;

  /// `share` and `records` are aligned to 16 bytes, and may lie in pinned memory. The other weights
  /// may have any alignment, but are fastest with 16 bytes.
  struct alignas(16) Task {
    const std::byte* input;  ///< the present weights; only find_changes() reads them
    std::byte* share;        ///< the kept copy; it may be null if the piece is whole
    std::byte* output;       ///< gets the present weights, unless it is null
    std::byte* outbox;       ///< gets them too, unless it is null
    std::byte* records;      ///< the records of the piece, or the piece itself if it is whole
    std::uint32_t bytes;
    bool is_whole;  ///< It is copied, and not compared or hashed.
  };

  /// A section's part of the summary. Only one block writes it, so it needs no atomic operation.
  struct alignas(16) Section {
    compressors::changes::Hash hash;
    std::uint64_t tiles = 0;  ///< a bit for each changed tile
  };

  Task task{};
  Section sections[compressors::changes::kTilesInPiece / kSectionTiles] = {};

  /// Names the tiles whose records apply_changes() reads.
  void set_tiles(const compressors::changes::Summary& summary) noexcept {
    for (const std::uint32_t* words = summary.tiles; Section & section : sections) {
      section.tiles = std::uint64_t{words[1]} << 32 | words[0];
      words += 2;
    }
  }

  /// Returns the changed tiles and the hash of the present weights, after the kernel has ended.
  compressors::changes::Summary summary() const noexcept {
    compressors::changes::Summary all;
    for (std::uint32_t* words = all.tiles; const Section& section : sections) {
      all.hash.sum += section.hash.sum;
      all.hash.products += section.hash.products;
      *words++ = static_cast<std::uint32_t>(section.tiles);
      *words++ = static_cast<std::uint32_t>(section.tiles >> 32);
    }
    return all;
  }
};

/// The pieces of one launch. They may be any number, and belong to any ranks.
struct WeightBatch {
  WeightPiece* pieces = nullptr;  ///< in pinned or device memory; leave them alone while it runs
  std::size_t count = 0;
  std::size_t longest = 0;  ///< No piece has more bytes.
  /// Most bytes cross PCIe. A few blocks fill that link, and more would only keep training waiting.
  bool is_slow = false;
};

/// Compares each piece's input with its share, and makes the share equal to it. Writes a record for
/// each changed tile, and the summary. With null `records` a whole piece is not written there.
/// Puts one kernel into `stream`.
void find_changes(StreamView stream, const WeightBatch& batch);

/// Applies the records of the tiles that set_tiles() has named to each piece's share, and writes the
/// hash of the result. Puts one kernel into `stream`.
void apply_changes(StreamView stream, const WeightBatch& batch);

/// Loads both kernels onto the current device. It may block; see load_kernels().
void load_change_kernels();

}  // namespace tersum::gpu
