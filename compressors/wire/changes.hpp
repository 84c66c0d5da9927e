// The changes of weights, as far as CPUs and GPUs must agree on them.
//
// Weights are cut into pieces. src/delta/coder.hpp has the code of a piece on CPUs, and
// cuda/delta/changes.hpp that on GPUs. Both begin with the same hash.
#pragma once

#include <cstddef>
#include <cstdint>

namespace tersum::compressors::changes {

/// A piece has one hash, and travels in one message.
inline constexpr std::size_t kPieceBytes = std::size_t{1} << 20;

constexpr std::size_t pieces_of(std::size_t bytes) noexcept {
  return (bytes + kPieceBytes - 1) / kPieceBytes;
}

/// The hash of a piece, whose last 64-bit word is filled up with zeros. It consists of sums, so
/// threads can add the words in any order. It notices every change that stays inside one such word,
/// because the mixing (MurmurHash3's 64-bit finaliser) is one-to-one. It is no defence against an
/// attacker.
struct alignas(16) Hash {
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

}  // namespace tersum::compressors::changes
