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

/// Elements that are rotated together, and share a step.
inline constexpr std::size_t kBlock = 64;
/// Words of a block. Word j has the codes of places j, j + 8, ..., the first in its lowest bits.
/// With 8 bits they have the upper halves of the codes, and as many again have the lower 4 bits.
inline constexpr std::size_t kWords = 8;
inline constexpr int kWideBits = 8;
static_assert(kTileRows % kBlock == 0);

/// The blocks of 1 and 2 bits have a code of their own, which lean_narrow.hpp describes.
constexpr bool is_narrow(int bits) noexcept {
  return bits <= 2;
}
constexpr std::uint8_t wire_version(int bits) noexcept {
  return is_narrow(bits) ? 2 : 1;
}

/// In a step's 16 bits: the block has zeros, and each word's top byte tells its eight.
inline constexpr std::uint32_t kMasked = 0x8000;
/// The step of a block with an infinity or a NaN. All from kNotFinite on decode to NaN.
inline constexpr std::uint32_t kPoisoned = 0x7fc0, kNotFinite = 0x7f80;
/// 2^-126, whose inverse is finite.
inline constexpr std::uint32_t kSmallestStep = 0x0080;
/// 2^113. With smaller steps no decoded element overflows: it is at most 64 * 128 steps.
inline constexpr std::uint32_t kHugeStep = (127 + 113) << 7;
/// Adding it rounds a small number to a whole one, which then stands in the lowest bits.
inline constexpr float kRounder = 0x1.8p23F;
/// The bits of 1, and those of a mantissa.
inline constexpr std::uint32_t kOne = 0x3f800000, kFraction = 0x007fffff;

/// All that a decoder needs to repeat the draws.
struct Seed {
  std::uint32_t places;
  std::uint32_t blocks;

  /// Bit 31: the sign that element `place` of each block gets. Low 23 bits: its share of the dither.
  constexpr std::uint32_t of_place(std::uint32_t place) const noexcept {
    return mix_bits(places + place * 0x9e3779b9U);
  }
  /// Low 23 bits: the share of the dither of the payload's block `block`.
  constexpr std::uint32_t of_block(std::size_t block) const noexcept {
    return mix_bits(blocks + static_cast<std::uint32_t>(block));
  }
};

/// It counts blocks from the gradient's first one, so cuts change no draw.
inline Seed seed_of(const SliceContext& context) noexcept {
  const auto words = draw(draw_stream(context, Purpose::Rounding), 0);
  return {words[0], words[1] + static_cast<std::uint32_t>(context.offset / kBlock)};
}

/// Where the parts of a body are, in bytes from its start. The words of the blocks come first.
struct Layout {
  /// `row` is SliceContext::columns.
  constexpr Layout(std::size_t elements, int width, std::uint32_t row = 0) noexcept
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
    return kWords * static_cast<std::size_t>(bits);
  }
  constexpr std::size_t scale_words_at(std::size_t tile) const noexcept {
    return blocks() * block_bytes() + tile * words_for(columns) * sizeof(std::uint32_t);
  }
  constexpr std::size_t steps_at() const noexcept { return scale_words_at(tile_count); }
  constexpr std::size_t seed_at() const noexcept { return steps_at() + 2 * blocks(); }
  constexpr std::size_t scale_bases_at(std::size_t tile) const noexcept {
    return seed_at() + sizeof(Seed) + tile * bases_for(columns);
  }
  constexpr std::size_t body_bytes() const noexcept {
    return count == 0 ? 0 : scale_bases_at(tile_count);
  }
  /// The part of that which the scales take.
  constexpr std::size_t scale_bytes() const noexcept {
    return tile_count * (words_for(columns) * sizeof(std::uint32_t) + bases_for(columns));
  }
};

/// Steps in the largest magnitude that codes of `width` bits reach, inverted.
constexpr float inverse_reach(int width) noexcept {
  if (width > 4) return width == kWideBits ? 1 / 127.5F : 1 / 63.5F;
  return width == 4 ? 1 / 7.5F : width == 3 ? 1 / 3.5F : 1 / 1.5F;
}

/// What centres the codes of `width` bits, beside a dither from 1 to 2.
constexpr int centre(int width) noexcept {
  return (1 << (width - 1)) - 2;
}

/// The bf16 above the fp32 with these bits, by a margin that no later rounding can use up.
constexpr std::uint32_t step_above(std::uint32_t bits) noexcept {
  const std::uint32_t step = (bits + 0x100ffU) >> 16;
  return step < kSmallestStep ? kSmallestStep : step;
}

/// True if `ranks` ranks send each other their whole payloads, and nobody encodes the sum. For two
/// ranks that is no more bytes. Methods with residuals keep one for the sum instead.
inline bool swaps_payloads(const CompressorTraits& traits, int ranks) noexcept {
  return ranks == 2 && traits.wire_id == wire_id::kLean && !traits.keeps_gradients &&
         !traits.sends_changes;
}

}  // namespace tersum::compressors::lean
