// The 16-bit words in which two runs of bytes differ. An odd last byte is a word of its own.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "compressors/wire/changes.hpp"

namespace tersum::delta {

/// Bytes that one 64-bit word of a mask stands for.
inline constexpr std::size_t kBlockBytes = 128;

constexpr std::size_t blocks_of(std::size_t bytes) noexcept {
  return (bytes + kBlockBytes - 1) / kBlockBytes;
}

/// A bit for each word that differs, and for each of these the difference modulo 2^16. That is
/// folded, so that -1, 1, -2, ... become 1, 2, 3, ..., and cut into its two bytes.
struct Differences {
  std::uint64_t* mask = nullptr;  ///< blocks_of() words
  std::uint8_t *low = nullptr, *high = nullptr;
};

/// Makes `copy` equal to `now`, which is as long, and returns how many words differed. `low` and
/// `high` have room for all words of all blocks.
std::size_t find_differences(std::span<const std::byte> now, std::byte* copy, Differences found);

/// Bits that are set in mask[blocks].
std::size_t count_differences(const std::uint64_t* mask, std::size_t blocks);

/// Does to another `copy` what find_differences() has done to its own.
void apply_differences(Differences given, std::span<std::byte> copy);

/// Returns the hash that a GPU computes for this piece, too.
compressors::changes::Hash hash_of(std::span<const std::byte> piece);

}  // namespace tersum::delta
