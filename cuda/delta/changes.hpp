// Kernels that find and apply the changes of weights. compressors/wire/changes.hpp has the layout.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/changes.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// Consecutive pieces of one rank's weights, and everything that a kernel touches for them.
///
/// `share` and `records` are aligned to 16 bytes, and may lie in pinned memory. The other weights may
/// have any alignment, but are fastest with 16 bytes.
struct WeightRun {
  static constexpr std::size_t kMostPieces = 32;
  /// The distance between the records of two pieces.
  static constexpr std::size_t kPieceRoom =
      compressors::changes::kTilesInPiece * compressors::changes::kRecordBytes;

  std::size_t bytes = 0;
  std::byte* share = nullptr;    ///< the kept copy; it may be null if all pieces are whole
  std::byte* output = nullptr;   ///< gets the present weights, unless it is null
  std::byte* outbox = nullptr;   ///< gets them too, unless it is null
  std::byte* records = nullptr;  ///< the records of each piece, or the piece itself if it is whole
  compressors::changes::Summary* summaries = nullptr;  ///< one for each piece, in device memory

  std::uint32_t whole = 0;    ///< a bit for each piece that is copied, and not compared or hashed
  std::uint32_t changed = 0;  ///< a bit for each piece that goes by its changes; others are skipped
  /// Most bytes cross PCIe. A few blocks fill that link, and more would only keep training waiting.
  bool is_slow = false;
};

/// Compares input[run.bytes] with the share, and makes the share equal to it. Writes a record for
/// each changed tile, and adds those tiles and the input's hash to the summaries, which must be zero.
/// With null `records` whole pieces are not written there. Puts one kernel into `stream`.
void find_changes(StreamView stream, const std::byte* input, const WeightRun& run);

/// Applies the records of the tiles that the summaries name to the share. Adds the hash of the result
/// to the summaries, in which it must be zero. Puts one kernel into `stream`.
void apply_changes(StreamView stream, const WeightRun& run);

/// Loads both kernels onto the current device. It may block; see load_kernels().
void load_change_kernels();

}  // namespace tersum::gpu
