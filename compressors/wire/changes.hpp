// The changes of weights, as far as CPUs and GPUs must agree on them.
//
// Weights are cut into pieces, and pieces into tiles. They are compared as 16-bit words, whatever
// their type is. An odd last byte is a word of its own.
#pragma once

#include <cstddef>
#include <cstdint>

namespace tersum::compressors::changes {

/// A piece has one hash, and travels in one message.
inline constexpr std::size_t kPieceBytes = std::size_t{1} << 20;
/// A tile without a change costs one bit.
inline constexpr std::size_t kTileBytes = 2048;
inline constexpr std::size_t kTilesInPiece = kPieceBytes / kTileBytes;

/// A GPU and its host hand each other a record for each changed tile: a mask with a bit for each
/// word, and then the folded 16-bit difference of each changed word. The record of tile t begins at
/// t * kRecordBytes, and nobody reads or writes the room that it leaves unused.
inline constexpr std::size_t kTileMaskBytes = kTileBytes / 16;
inline constexpr std::size_t kRecordBytes = kTileMaskBytes + kTileBytes;

constexpr std::size_t pieces_of(std::size_t bytes) noexcept {
  return (bytes + kPieceBytes - 1) / kPieceBytes;
}

constexpr std::size_t tiles_of(std::size_t bytes) noexcept {
  return (bytes + kTileBytes - 1) / kTileBytes;
}

/// Returns the difference modulo 2^16, with -1, 1, -2, ... mapped to 1, 2, 3, ...
constexpr std::uint16_t fold(std::uint16_t now, std::uint16_t before) noexcept {
  const auto difference = static_cast<std::int16_t>(now - before);
  return static_cast<std::uint16_t>((2 * difference) ^ (difference >> 15));
}

/// Returns the word from which fold() has made `folded`.
constexpr std::uint16_t unfold(std::uint16_t folded, std::uint16_t before) noexcept {
  return static_cast<std::uint16_t>(before + ((folded >> 1) ^ -(folded & 1)));
}

/// The hash of a piece, whose last 64-bit word is filled up with zeros. It consists of sums, so
/// threads can add the words in any order. It notices every change that stays inside one such word,
/// because the mixing (MurmurHash3's 64-bit finaliser) is one-to-one. It is no defence against an
/// attacker.
struct Hash {
  std::uint64_t sum = 0, products = 0;

  /// Adds the word that stands at `index` in its piece.
  constexpr void add(std::uint64_t word, std::uint64_t index) noexcept {
    word += (index + 1) * 0x9e3779b97f4a7c15ull;
    word = (word ^ word >> 33) * 0xff51afd7ed558ccdull;
    word = (word ^ word >> 33) * 0xc4ceb9fe1a85ec53ull;
    word ^= word >> 33;
    sum += word;
    products += (word >> 32) * (word & 0xffffffffu);
  }

  friend constexpr bool operator==(const Hash&, const Hash&) = default;
};

/// What is known about a piece besides its records. All zeros is the state to begin with.
struct alignas(16) Summary {
  Hash hash;
  /// Bit t % 32 of word t / 32 says that tile t has changed. Kernels cannot call std::array.
  std::uint32_t tiles[kTilesInPiece / 32] = {};

  constexpr bool has(std::size_t tile) const noexcept {
    return (tiles[tile / 32] >> tile % 32 & 1) != 0;
  }
};

}  // namespace tersum::compressors::changes
