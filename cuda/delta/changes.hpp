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
#include <span>

#include "compressors/wire/changes.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// One warp codes so many bytes at a time.
inline constexpr unsigned kChangeTileBytes = 4096;

/// A bit for each tile of a piece.
struct alignas(16) TileSet {
  static constexpr unsigned kTiles = compressors::changes::kPieceBytes / kChangeTileBytes;
  static constexpr unsigned kWordTiles = 32, kWords = kTiles / kWordTiles;

  std::uint32_t words[kWords]{};

  static constexpr TileSet all() noexcept {
    TileSet set;
    for (std::uint32_t& word : set.words) word = ~0u;
    return set;
  }
  constexpr bool has(std::size_t tile) const noexcept {
    return (words[tile / kWordTiles] >> tile % kWordTiles & 1) != 0;
  }
  constexpr void add(std::size_t tile) noexcept {
    words[tile / kWordTiles] |= 1u << tile % kWordTiles;
  }
};

/// A kernel's task for one piece of weights, and its result. `message`, `code` and `hashes` are
/// aligned to 16 bytes. The weights may have any alignment, but are fastest with 16 bytes. What is
/// aligned is written 16 bytes at a time, but for the end of the weights.
struct alignas(16) WeightPiece {
  static constexpr unsigned kTileBytes = kChangeTileBytes;

  static constexpr std::size_t tiles_of(std::size_t bytes) noexcept {
    return (bytes + kTileBytes - 1) / kTileBytes;
  }

  /// How pack_changes() looks for changes.
  enum class Search : std::uint32_t {
    None,    ///< Every tile counts as changed, and there is no message.
    Hashes,  ///< It sets `tiles` to those whose hash is new. The message says that none is.
    Compare  ///< It compares `tiles` with `before`, and writes the code of their changes.
  };

  /// What unpack_changes() says of a code.
  enum class Verdict : std::uint32_t {
    Unknown,
    Right,     ///< The result has the sender's hash.
    Wrong,     ///< It has another hash: a copy or the message was damaged.
    Malformed  ///< The message is no code of such a piece.
  };

  const std::byte* input = nullptr;   ///< the present weights; only pack_changes() reads them
  const std::byte* before = nullptr;  ///< the weights to which a code refers
  std::byte* share = nullptr;         ///< gets the tiles that have changed, unless it is null
  std::byte* output = nullptr;        ///< gets all present weights, unless it is null
  std::byte* outbox = nullptr;        ///< gets them too, unless it is null
  std::byte* message = nullptr;       ///< pack_changes() needs room for `bytes`, rounded up to 16
  std::byte* code = nullptr;  ///< as much device memory, in which Compare collects the message
  /// Unless it is null, pack_changes() keeps the hash of each tile of the input there.
  compressors::changes::Hash* hashes = nullptr;
  std::uint32_t bytes = 0;  ///< from 1 to kPieceBytes
  /// pack_changes() writes it if it searches: the length of the code, or 0 if that would be no
  /// shorter than the piece. unpack_changes() reads it, and for `bytes` it only copies `before`.
  std::uint32_t message_bytes = 0;
  Search search = Search::None;
  Verdict verdict = Verdict::Unknown;  ///< stays Unknown for a whole piece
  TileSet tiles = TileSet::all();
};

/// Where the warps that work on a piece add up their results. It must be zero before the first
/// launch, and each launch leaves it so.
struct alignas(16) PieceTally {
  unsigned long long sum, products;  ///< of the hash
  unsigned words, blocks, faults;
  alignas(16) unsigned tiles[TileSet::kWords];
};

/// The pieces of one launch. They may be any number, and belong to any ranks.
struct WeightBatch {
  WeightPiece* pieces = nullptr;  ///< in pinned or device memory; leave them alone while it runs
  PieceTally* tallies = nullptr;  ///< one for each piece in device memory, for one stream at a time
  std::size_t count = 0;
  std::size_t longest = 0;  ///< No piece has more bytes.
};

/// Looks for the changes of each piece's input, and writes the message that brings them to another
/// copy. Puts one kernel into `stream`.
void pack_changes(StreamView stream, const WeightBatch& batch);

/// Applies each piece's message to its weights of `before`. Whatever the message holds, it reads
/// only `message_bytes` of it, and writes only the piece's weights and its verdict. Puts one kernel
/// into `stream`.
void unpack_changes(StreamView stream, const WeightBatch& batch);

/// Returns the tiles that unpack_changes() changes by this code of a piece of `bytes`. The code lies
/// in host memory, and may hold anything.
TileSet tiles_changed_by(std::span<const std::byte> code, std::size_t bytes) noexcept;

/// Loads both kernels onto the current device. Call it before them. It may block; see load_kernels().
void load_change_kernels();

}  // namespace tersum::gpu
