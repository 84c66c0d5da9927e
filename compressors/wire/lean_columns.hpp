// The scales of the columns of `lean`, which CPUs and GPUs share. methods/quantisers/lean.cpp
// describes the method.
//
// A column's scale in a tile is a power of two of at most 1, so no decoded element can overflow by
// it. Its biased exponent is the sum of a base, which 32 columns share, and 4 bits of its own.
#pragma once

#include <cstddef>
#include <cstdint>

namespace tersum::compressors::lean {

/// Rows of a tile. It equals the size of a block, so no block reaches across two tiles.
inline constexpr std::size_t kTileRows = 64;
/// Columns that share a word of 4 bits each, and columns that share a base.
inline constexpr std::uint32_t kWordColumns = 8, kBaseColumns = 32;
/// The bits of a stored base that count. With them no exponent leaves its byte.
inline constexpr std::uint32_t kBaseMask = 0x7f;

constexpr std::size_t words_for(std::uint32_t columns) noexcept {
  return (columns + kWordColumns - 1) / kWordColumns;
}
constexpr std::size_t bases_for(std::uint32_t columns) noexcept {
  return (columns + kBaseColumns - 1) / kBaseColumns;
}

/// A column has so many sums of finite magnitudes. Row r of a tile goes into sum r modulo this.
inline constexpr std::size_t kSums = 4;

/// Returns the exponent for a column whose sums are the fp32 numbers with these bits. The mean of
/// the bits is about that of the logarithms, so one row that is far above the others cannot impose
/// its own pattern on them. Sums of zero count as the largest one. Divided by that scale, every
/// mean from 2^-78 to 2^48 comes near 2^48.
constexpr std::uint32_t exponent_for(const std::uint32_t (&sums)[kSums]) noexcept {
  std::uint32_t largest = 0, mean = 0;
  for (const std::uint32_t sum : sums) largest = sum > largest ? sum : largest;
  for (const std::uint32_t sum : sums) mean += (sum == 0 ? largest : sum) / std::uint32_t{kSums};
  const std::uint32_t nearest = (mean + 0x400000U) >> 23;
  return nearest <= 48 ? 1 : nearest >= 48 + 127 ? 127 : nearest - 48;
}

/// Returns the base of the columns whose largest exponent is `largest`.
constexpr std::uint32_t base_for(std::uint32_t largest) noexcept {
  return largest > 15 ? largest - 15 : 1;
}

/// Returns where a column's 4 bits lie in its word. The low halves of the bytes have the first four
/// columns, so that one addition gives four exponents.
constexpr std::uint32_t shift_of(std::uint32_t column) noexcept {
  return column % 4 * 8 + (column & 4U);
}

/// Returns a column's part of its word. A column far below the others gets too large a scale,
/// which harms none of them.
constexpr std::uint32_t part_of_word(std::uint32_t exponent, std::uint32_t base,
                                     std::uint32_t column) noexcept {
  return (exponent > base ? exponent - base : 0) << shift_of(column);
}

/// Reads a column's exponent from its word and its stored base.
constexpr std::uint32_t exponent_in(std::uint32_t word, std::uint32_t base,
                                    std::uint32_t column) noexcept {
  return (base & kBaseMask) + (word >> shift_of(column) & 15U);
}

/// The exponent of a scale and that of its inverse add up to this.
inline constexpr std::uint32_t kExponentsOfOne = 254;

}  // namespace tersum::compressors::lean
