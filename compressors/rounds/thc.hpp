// The numbers of thc (thc.cpp), which its twin on GPUs has, too.
#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>

namespace tersum::compressors::thc {

inline constexpr std::size_t kRotated = 1024;
inline constexpr double kLimit = 2.1538746940614564;  // t
inline constexpr int kSteps = 30;
inline constexpr std::array<std::int16_t, 16> kPoints = {0,  3,  5,  7,  9,  11, 13, 14,
                                                         15, 17, 19, 21, 23, 25, 27, 30};

/// Elements with those that fill up the last block.
constexpr std::size_t padded(std::size_t count) {
  const std::size_t rest = count % kRotated;
  return count - rest + (rest == 0 ? 0 : std::bit_ceil(rest));
}

}  // namespace tersum::compressors::thc
