// Products of small matrices, with the promises of kernels.hpp.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace tersum::compressors::kernels {

/// Numbers in a row of all matrices below.
inline constexpr std::size_t kTileSide = 64;

/// out[r][c] = the sum of a[r][j] * b[j][c] over the j of `inner`, for r < rows and all c. It starts
/// at 0 and adds in the order of `inner`, rounded after each product and each sum.
void multiply_tiles(const float* a, std::size_t rows, std::span<const std::uint8_t> inner,
                    const float* b, float* out);

}  // namespace tersum::compressors::kernels
