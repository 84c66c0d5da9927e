// Kernels that pack the changes of weights into the bytes that cross the link, and unpack them.
//
// Wire, in 32-bit words. A message is a piece's code if it is shorter than the piece, and else the
// piece itself.
//   word 0          the piece's Hash (compressors/wire/changes.hpp), with its length added
//   word 4          nothing if it has not changed. Else an entry for each tile: 0 if it is unchanged,
//                   or from the lowest bit on: where its code begins (18 bits), the words of that
//                   code (11 bits), and whether its values have 32 bits instead of 16 (1 bit)
//   word 4 + tiles  the codes of the changed tiles in any order; tile_code.cuh describes them
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/changes.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// A kernel's task for one piece of weights, and its result. `share`, `message` and `hashes` are
/// aligned to 16 bytes, and may lie in pinned memory. The other weights may have any alignment, but
/// are fastest with 16 bytes.
struct alignas(16) WeightPiece {
  /// One warp codes so many bytes at a time.
  static constexpr unsigned kTileBytes = 4096;

  static constexpr std::size_t tiles_of(std::size_t bytes) noexcept {
    return (bytes + kTileBytes - 1) / kTileBytes;
  }

  /// How pack_changes() finds the changes.
  enum class Search : std::uint32_t {
    None,     ///< The piece travels whole. `share` and `message` may be null.
    Compare,  ///< It reads all of the share.
    ByHashes  ///< It reads only those tiles of the share whose input has another hash than before.
  };

  /// What unpack_changes() says of a code.
  enum class Verdict : std::uint32_t {
    Unknown,
    Right,     ///< The result has the sender's hash.
    Wrong,     ///< It has another hash: a copy or the message was damaged.
    Malformed  ///< The message is no code of such a piece.
  };

  const std::byte* input = nullptr;  ///< the present weights; only pack_changes() reads them
  std::byte* share = nullptr;        ///< the kept copy; it may be null if the piece is whole
  std::byte* output = nullptr;       ///< gets the present weights, unless it is null
  std::byte* outbox = nullptr;       ///< gets them too, unless it is null
  std::byte* message = nullptr;      ///< has room for `bytes`
  /// Unless it is null, pack_changes() keeps the hash of each tile of the share there.
  compressors::changes::Hash* hashes = nullptr;
  std::uint32_t bytes = 0;  ///< from 1 to kPieceBytes
  /// unpack_changes() reads it. pack_changes() writes it if it searches: the length of the code, or
  /// 0 if that would be no shorter than the piece.
  std::uint32_t message_bytes = 0;
  Search search = Search::None;
  Verdict verdict = Verdict::Unknown;  ///< stays Unknown for a whole piece
};

/// Where the warps that work on a piece add up their results. It must be zero before the first
/// launch, and each launch leaves it so.
struct alignas(16) PieceTally {
  unsigned long long sum, products;  ///< of the hash
  unsigned words, strips, faults;
};

/// The pieces of one launch. They may be any number, and belong to any ranks.
struct WeightBatch {
  WeightPiece* pieces = nullptr;  ///< in pinned or device memory; leave them alone while it runs
  PieceTally* tallies = nullptr;  ///< one for each piece in device memory, for one stream at a time
  std::size_t count = 0;
  std::size_t longest = 0;  ///< No piece has more bytes.
  /// Most bytes cross PCIe. A few blocks fill that link, and more would only keep training waiting.
  bool is_slow = false;
};

/// Makes each piece's share equal to its input, and writes the message that does the same to another
/// copy. Puts one kernel into `stream`.
void pack_changes(StreamView stream, const WeightBatch& batch);

/// Applies each piece's message to its share. Whatever the message holds, it reads only
/// `message_bytes` of it, and writes only the piece's weights and its verdict. Puts one kernel into
/// `stream`.
void unpack_changes(StreamView stream, const WeightBatch& batch);

/// Loads both kernels onto the current device. Call it before them. It may block; see load_kernels().
void load_change_kernels();

}  // namespace tersum::gpu
