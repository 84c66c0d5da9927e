// Codes as words of bits: short ones for those that are frequent.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace tersum::compressors::kernels {

struct Word {
  std::uint16_t bits = 0;    ///< first bit lowest
  std::uint16_t length = 0;  ///< at most kLongestWord; 0: there is no such code
};
inline constexpr std::size_t kLongestWord = 16;

/// By the byte of a code. The codes near 0 are written fastest, if they have less than 8 bits.
using Words = std::array<Word, 256>;

/// Writes the words of `count` codes from bit `position` of `out` on, first bit in the lowest bit of the
/// first byte. Returns the position behind them. The last byte is filled up with zeros, as that of
/// `position` must be, and 8 more are spoilt.
std::size_t write_words(const Words& words, const std::int8_t* codes, std::size_t count,
                        std::byte* out, std::size_t position);

}  // namespace tersum::compressors::kernels
