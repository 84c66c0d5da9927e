// Finds the matrices in a gradient, for compressors that scale their columns.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "scheduler/plan.hpp"
#include "tersum/compressor.hpp"
#include "tersum/exchange/gradient.hpp"

namespace tersum {

/// The scales of a matrix take at most one byte for so many of its elements, or 0.35 bits for each.
inline constexpr std::size_t kElementsForScaleByte = 23;
/// A longer row gets no scales, because no slice is smaller than a tile.
inline constexpr std::size_t kLongestRow = std::size_t{1} << 20U;

/// Elements of a gradient that are rows of one length. The first and the last row may be parts of
/// rows: a scale belongs to every `columns`-th element, whichever column that is.
struct Matrix {
  std::size_t offset = 0, count = 0;
  std::uint32_t columns = 0;
};

/// Returns the longest run of last axes of which `count` elements are 48 rows, or else 16, or else
/// 3. Returns 0 if there is none. That asks for no input axis: a longer row only has more scales. So
/// a convolution gets one for each input and place, and a stack of experts gets those of each
/// expert's matrix.
std::uint32_t row_length(std::span<const std::size_t> shape, std::size_t count);

/// Returns the matrices whose columns `method` scales, in their order. They depend on the shapes
/// alone, and not on the slices, the ranks or the device.
///
/// A method with residuals scales only matrices of at least 48 rows, for one byte in 60 elements.
/// Matrices decide the slices, and so which rank stores which residual in a checkpoint.
std::vector<Matrix> matrices_in(const Gradient& gradient, const Compressor& method);

/// Returns the matrices of a gradient of `count` elements, and what lies between them. Without a
/// matrix the result is empty.
std::vector<scheduler::Stretch> stretches_of(std::span<const Matrix> matrices, std::size_t count,
                                             std::size_t tile_rows);

/// Returns the matrix that has the element `offset`, or one without columns.
Matrix matrix_at(std::span<const Matrix> matrices, std::size_t offset);

/// Returns what the matrices add to the payload of a whole gradient.
std::size_t bytes_for_scales(std::span<const Matrix> matrices, const Compressor& method);

}  // namespace tersum
