// The inner loops of countsketch. What kernels.hpp says of its functions holds for these too.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace tersum::compressors::kernels {

/// Elements that are hashed together.
inline constexpr std::size_t kSketchRun = 256;
using SketchValues = std::array<float, kSketchRun>;

/// Where a run of elements is in a row of the table, and with which signs.
struct SketchPlaces {
  std::array<std::uint32_t, kSketchRun> columns;
  SketchValues signs;  ///< 1 or -1
};

/// Hashes the elements from `first` on with a row's two `keys`, as countsketch.cpp defines it.
void find_places(const std::uint32_t* keys, std::uint32_t columns, std::uint32_t first,
                 SketchPlaces& places);

/// Sorts each element's `count` values, an odd number of them, so that rows[count / 2] holds the
/// medians. The order is that of the numbers with -0 before 0, and NaN outside by its sign.
void sort_rows(SketchValues* rows, std::size_t count);

}  // namespace tersum::compressors::kernels
