// The layout and the numbers of `lean`, which CPUs and GPUs share. methods/quantisers/lean.cpp
// describes the method.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/hash.hpp"
#include "compressors/wire/lean_columns.hpp"
#include "compressors/wire/philox.hpp"
#include "compressors/wire/row_tiles.hpp"
#include "compressors/wire/wire_ids.hpp"

namespace tersum::compressors::lean {

/// Elements that share 16 bits of metadata.
inline constexpr std::size_t kBlock = 64;
static_assert(kTileRows % kBlock == 0);

/// Blocks of 1 and 2 bits have the code of lean_narrow.hpp, and the others that of
/// lean_companded.hpp.
constexpr bool is_narrow(int bits) noexcept {
  return bits <= 2;
}
/// Version 1 is still decoded, so no other version differs from it in a single bit.
constexpr std::uint8_t wire_version(int bits) noexcept {
  return is_narrow(bits) ? 2 : 4;
}

/// All that a decoder needs to repeat the draws.
struct Seed {
  std::uint32_t places;
  std::uint32_t blocks;

  /// Returns the random bits that all blocks share for their element `place`.
  constexpr std::uint32_t of_place(std::uint32_t place) const noexcept {
    return mix_bits(places + place * 0x9e3779b9U);
  }
  /// Returns the random bits of the payload's block `block`.
  constexpr std::uint32_t of_block(std::size_t block) const noexcept {
    return mix_bits(blocks + static_cast<std::uint32_t>(block));
  }
};

/// It counts blocks from the gradient's first one, so cuts change no draw.
inline Seed seed_of(const SliceContext& context) noexcept {
  const auto words = draw(draw_stream(context, Purpose::Rounding), 0);
  return {words[0], words[1] + static_cast<std::uint32_t>(context.offset / kBlock)};
}

/// Where the parts of a body are, in bytes from its start. The codes of the blocks come first.
struct Layout {
  /// `row` is SliceContext::columns.
  constexpr Layout(std::size_t elements = 0, int width = 0, std::uint32_t row = 0) noexcept
      : count(elements), bits(width), columns(row), tile_count(row == 0 ? 0 : tiles().number()) {}

  std::size_t count;
  int bits;
  std::uint32_t columns;
  std::size_t tile_count;

  /// Those of the header: the bits, and 0x40 if the body has scales of columns.
  constexpr std::uint8_t flags() const noexcept {
    return static_cast<std::uint8_t>(columns == 0 ? bits : bits + 0x40);
  }
  constexpr RowTiles tiles() const noexcept { return {count, kTileRows * columns}; }
  constexpr std::size_t blocks() const noexcept { return (count + kBlock - 1) / kBlock; }
  constexpr std::size_t block_bytes() const noexcept {
    return kBlock / 8 * static_cast<std::size_t>(bits);
  }
  /// True if each column has a single bit for its scale. That would add noise to a rotated block.
  constexpr bool is_thin() const noexcept {
    return !is_narrow(bits) && count < kMinRowsForExponents * columns;
  }
  constexpr std::size_t tile_word_bytes() const noexcept {
    return (is_thin() ? bases_for(columns) : words_for(columns)) * sizeof(std::uint32_t);
  }
  constexpr std::size_t tile_base_bytes() const noexcept {
    return is_thin() ? 0 : bases_for(columns);
  }
  constexpr std::size_t scale_words_at(std::size_t tile) const noexcept {
    return blocks() * block_bytes() + tile * tile_word_bytes();
  }
  constexpr std::size_t metadata_at() const noexcept { return scale_words_at(tile_count); }
  constexpr std::size_t seed_at() const noexcept { return metadata_at() + 2 * blocks(); }
  constexpr std::size_t scale_bases_at(std::size_t tile) const noexcept {
    return seed_at() + sizeof(Seed) + tile * tile_base_bytes();
  }
  constexpr std::size_t body_bytes() const noexcept {
    return count == 0 ? 0 : scale_bases_at(tile_count);
  }
  /// The part of that which the scales take.
  constexpr std::size_t scale_bytes() const noexcept {
    return tile_count * (tile_word_bytes() + tile_base_bytes());
  }
};

/// True if `ranks` ranks send each other their whole payloads, and nobody encodes the sum. For two
/// ranks that is no more bytes. Methods with residuals keep one for the sum instead.
inline bool swaps_payloads(const CompressorTraits& traits, int ranks) noexcept {
  return ranks == 2 && traits.wire_id == wire_id::kLean && !traits.keeps_gradients &&
         !traits.sends_changes;
}

}  // namespace tersum::compressors::lean
