#include "src/exchange/matrices.hpp"

#include <algorithm>
#include <optional>

namespace tersum {
namespace matrices {
namespace {

constexpr std::size_t kFewestRows = 48;
/// The limits of a row that is several axes, or that leaves more than the first axis for the rows.
constexpr std::size_t kLongestJoinedRow = std::size_t{1} << 16U, kShortestInnerRow = 64;
/// A matrix among other elements has its own payload, and those behind it have another.
constexpr std::size_t kSplitBytes = 64;

/// Returns the matrix of a segment that begins at `offset` in a gradient of `all` elements.
std::optional<Matrix> matrix_of(const GradientSegment& segment, std::size_t offset, std::size_t all,
                                const Compressor& method) {
  const CompressorTraits& traits = method.traits();
  // Blocks begin where they would in the whole tensor. Otherwise they would reach across rows, whose
  // sizes can differ as much as those of columns.
  const std::size_t block = std::max<std::size_t>(traits.block_count, 1), run = traits.state_block;
  const std::size_t begin =
      (offset + (block - segment.first % block) % block + run - 1) / run * run;
  std::size_t end = offset + segment.count;
  if (end < all) end -= end % run;
  const std::uint32_t columns = row_length(segment.shape, segment.count);
  if (columns == 0 || begin >= end) return std::nullopt;
  const std::size_t count = end - begin;
  const std::size_t bytes = method.column_bytes(count, columns) + (count < all ? kSplitBytes : 0);
  if (bytes > count / kElementsForScaleByte) return std::nullopt;
  return Matrix{begin, count, columns};
}

}  // namespace
}  // namespace matrices

std::uint32_t row_length(std::span<const std::size_t> shape, std::size_t count) {
  std::size_t row = 1, best = 0;
  for (std::size_t axis = shape.size(); axis-- > 1;) {
    const std::size_t most =
        row == 1 || shape[axis] == 1 ? kLongestRow : matrices::kLongestJoinedRow;
    if (shape[axis] == 0 || shape[axis] > most / row) break;
    row *= shape[axis];
    if (row > count / matrices::kFewestRows) break;
    if (axis == 1 || row >= matrices::kShortestInnerRow) best = row;
  }
  return best > 1 ? static_cast<std::uint32_t>(best) : 0;
}

std::vector<Matrix> matrices_in(const Gradient& gradient, const Compressor& method) {
  std::vector<Matrix> found;
  if (method.traits().tile_rows == 0) return found;
  std::size_t offset = 0;
  const auto add = [&](const GradientSegment& segment) {
    if (const auto matrix = matrices::matrix_of(segment, offset, gradient.count, method))
      found.push_back(*matrix);
    offset += segment.count;
  };
  if (gradient.segments.empty()) add({{}, gradient.count, gradient.shape});
  std::ranges::for_each(gradient.segments, add);
  return found;
}

std::vector<scheduler::Stretch> stretches_of(std::span<const Matrix> matrices, std::size_t count,
                                             std::size_t tile_rows) {
  std::vector<scheduler::Stretch> stretches;
  std::size_t done = 0;
  for (const Matrix& matrix : matrices) {
    if (matrix.offset > done) stretches.push_back({matrix.offset - done});
    stretches.push_back({matrix.count, tile_rows * matrix.columns});
    done = matrix.offset + matrix.count;
  }
  if (!matrices.empty() && done < count) stretches.push_back({count - done});
  return stretches;
}

std::uint32_t columns_at(std::span<const Matrix> matrices, std::size_t offset) {
  const auto found = std::ranges::upper_bound(
      matrices, offset, {}, [](const Matrix& matrix) { return matrix.offset + matrix.count; });
  return found != matrices.end() && found->offset <= offset ? found->columns : 0;
}

std::size_t bytes_for_scales(std::span<const Matrix> matrices, const Compressor& method) {
  std::size_t bytes = 0;
  for (const Matrix& matrix : matrices)
    bytes += method.column_bytes(matrix.count, matrix.columns) + matrices::kSplitBytes;
  return bytes;
}

}  // namespace tersum
