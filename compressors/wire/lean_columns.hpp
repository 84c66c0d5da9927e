// The scales of the columns of `lean`, which CPUs and GPUs share. methods/quantisers/lean.cpp
// describes the method.
//
// A column's scale in a tile is a power of two of at most 1, so no decoded element can overflow by
// it. Its biased exponent is the sum of a base, which 32 columns share, and 4 bits of its own.
// A thin matrix can afford only one bit per column, which selects the scale 1 or 1/8.
#pragma once

#include <cstddef>
#include <cstdint>

#include "compressors/wire/lean_math.hpp"

namespace tersum::compressors::lean {

/// Rows of a tile. It equals the size of a block, so no block reaches across two tiles.
inline constexpr std::size_t kTileRows = 64;
/// A matrix with fewer rows is thin.
inline constexpr std::size_t kMinRowsForExponents = 16;
/// The small columns of a thin matrix have the scale 2^-kThinOctaves.
inline constexpr std::uint32_t kThinOctaves = 3;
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

/// Number of partial sums of squares per column. Row r of a tile goes into sum r modulo this.
inline constexpr std::size_t kSums = 4;

/// Returns an element's term in these sums. Inf and NaN count as zero. The magnitude is clamped to
/// [2^-63, 2^56], so that no square is denormal and no sum overflows.
constexpr float square_of(float x) noexcept {
  constexpr std::int32_t kMin = (127 - 63) << 23, kMax = (127 + 56) << 23;
  const std::int32_t magnitude = bits_of(x) & kMagnitudeMask;
  const std::int32_t finite = magnitude < kInfinityBits ? magnitude : 0;
  const float clamped = float_of(min_of(max_of(finite, kMin), kMax));
  return clamped * clamped;
}

/// The statistics of one column in a tile. The bit pattern of a positive float serves as its
/// logarithm, with 2^23 units for each factor of two.
struct Column {
  float squares = 0;
  /// The logarithm of the smallest partial sum that has a nonzero element, or 0 if none has. A few
  /// large rows do not affect it.
  std::int32_t bulk = 0;

  static constexpr Column of(float a, float b, float c, float d) noexcept {
    static_assert(kSums == 4);
    constexpr std::int32_t kOnlyZeros = (127 - 120) << 23;
    const auto log_of = [](float sum) {
      return bits_of(sum) < kOnlyZeros ? kInfinityBits : bits_of(sum);
    };
    const std::int32_t smallest =
        min_of(min_of(log_of(a), log_of(b)), min_of(log_of(c), log_of(d)));
    return {(a + b) + (c + d), smallest == kInfinityBits ? 0 : smallest};
  }

  /// The column's terms in the sums of a ColumnGroup. A column of zeros has none.
  constexpr std::int32_t count() const noexcept { return bulk != 0 ? 1 : 0; }
  constexpr std::int32_t log() const noexcept {
    return bulk != 0 ? bits_of(squares) / std::int32_t{kBaseColumns} : 0;
  }
  constexpr std::int32_t excess() const noexcept {
    return bulk != 0 ? (bits_of(squares) - bulk) / std::int32_t{kBaseColumns} : 0;
  }
};

/// Sums over the 32 columns that share a base. `squares` is added pairwise, at distances 16 to 1.
struct ColumnGroup {
  float squares = 0;
  std::int32_t count = 0, logs = 0, excess = 0;

  /// Returns the mean of a sum whose terms were divided by 32.
  constexpr std::int32_t mean_of(std::int32_t sum) const noexcept {
    return sum / max_of(count, 1) * std::int32_t{kBaseColumns};
  }
  constexpr std::int32_t mean_squares() const noexcept {
    return bits_of(squares / static_cast<float>(max_of(count, 1)));
  }
};

/// Returns the biased exponent of a column's scale.
///
/// The scale is never below the column's norm, and exceeds it only up to the group's mean norm. So
/// the scales of a group have at most twice its squared norm before rounding, which bounds the
/// error. Within these limits the scale follows the bulk of the column. Otherwise one large row
/// would impose its random pattern on all other rows.
///
/// Scaling brings norms up to 2^48 near 2^48, and leaves larger ones unchanged.
constexpr std::uint32_t exponent_for(const Column& column, std::int32_t mean_excess,
                                     std::int32_t mean_squares) noexcept {
  constexpr std::int32_t kFactorOfTwo = 1 << 23;
  const std::int32_t lifted =
      mean_excess + min_of(column.bulk + kFactorOfTwo, mean_squares - mean_excess);
  const std::int32_t nearest = max_of(bits_of(column.squares), lifted) >> 24;  // of the root
  return static_cast<std::uint32_t>(min_of(nearest + 64 - 48, 127));
}

/// Returns the bit of a column in a thin matrix. It is set if the column's norm is below 0.42 times
/// the geometric mean of its group, unless scaling could overflow.
constexpr bool is_small(const Column& column, std::int32_t mean_log) noexcept {
  return bits_of(column.squares) < min_of(mean_log - (5 << 22), (127 + 112) << 23);
}

/// Reads the exponent of a column in a thin matrix from the word of its group.
constexpr std::uint32_t thin_exponent_in(std::uint32_t word, std::uint32_t column) noexcept {
  return 127 - kThinOctaves * (word >> column % kBaseColumns & 1U);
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
