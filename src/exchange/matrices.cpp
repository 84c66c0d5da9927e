#include "src/exchange/matrices.hpp"

#include <algorithm>
#include <optional>

namespace tersum {
namespace matrices {
namespace {

/// The limits of a row that is several axes, or that leaves more than the first axis for the rows.
constexpr std::size_t kLongestJoinedRow = std::size_t{1} << 16U, kShortestInnerRow = 64;
/// A matrix among other elements has its own payload, and those behind it have another.
constexpr std::size_t kSplitBytes = 64;
/// A smaller matrix gets scales only if its own budget covers kSplitBytes too.
constexpr std::size_t kMinSubsidizedCount = 1024;

/// Returns the longest run of last axes that leaves `min_rows` rows, or 0.
std::uint32_t longest_row(std::span<const std::size_t> shape, std::size_t count,
                          std::size_t min_rows, std::size_t min_inner_row) {
  std::size_t row = 1, best = 0;
  for (std::size_t axis = shape.size(); axis-- > 1;) {
    const std::size_t most = row == 1 || shape[axis] == 1 ? kLongestRow : kLongestJoinedRow;
    if (shape[axis] == 0 || shape[axis] > most / row) break;
    row *= shape[axis];
    if (row > count / min_rows) break;
    if (axis == 1 || row >= min_inner_row) best = row;
  }
  return best > 1 ? static_cast<std::uint32_t>(best) : 0;
}

/// The same for rows that fill most of a tile, whose scales cost least.
std::uint32_t row_of_full_tiles(std::span<const std::size_t> shape, std::size_t count) {
  return longest_row(shape, count, 48, kShortestInnerRow);
}

/// Returns the matrix of a segment that begins at `offset` in a gradient of `all` elements.
std::optional<Matrix> matrix_of(const GradientSegment& segment, std::size_t offset, std::size_t all,
                                const CompressorTraits& traits) {
  // Blocks begin where they would in the whole tensor. Otherwise they would reach across rows, whose
  // sizes can differ as much as those of columns.
  const std::size_t block = std::max<std::size_t>(traits.block_count, 1), run = traits.state_block;
  const std::size_t begin =
      (offset + (block - segment.first % block) % block + run - 1) / run * run;
  std::size_t end = offset + segment.count;
  if (end < all) end -= end % run;
  const std::uint32_t columns =
      (traits.keeps_gradients ? row_of_full_tiles : row_length)(segment.shape, segment.count);
  if (columns == 0 || begin >= end) return std::nullopt;
  return Matrix{begin, end - begin, columns};
}

}  // namespace
}  // namespace matrices

std::uint32_t row_length(std::span<const std::size_t> shape, std::size_t count) {
  if (const std::uint32_t row = matrices::row_of_full_tiles(shape, count)) return row;
  if (const std::uint32_t row = matrices::longest_row(shape, count, 16, 1)) return row;
  return matrices::longest_row(shape, count, 3, 1);
}

std::vector<Matrix> matrices_in(const Gradient& gradient, const Compressor& method) {
  std::vector<Matrix> found;
  const CompressorTraits& traits = method.traits();
  if (traits.tile_rows == 0) return found;
  std::size_t offset = 0;
  const auto add = [&](const GradientSegment& segment) {
    if (const auto matrix = matrices::matrix_of(segment, offset, gradient.count, traits))
      found.push_back(*matrix);
    offset += segment.count;
  };
  if (gradient.segments.empty()) add({{}, gradient.count, gradient.shape});
  std::ranges::for_each(gradient.segments, add);

  const std::size_t per_byte = traits.keeps_gradients ? 60 : kElementsForScaleByte;
  const auto scales = [&](const Matrix& matrix) {
    return method.column_bytes(matrix.count, matrix.columns);
  };
  const auto cost = [&](const Matrix& matrix) {
    return scales(matrix) + (matrix.count < gradient.count ? matrices::kSplitBytes : 0);
  };
  const auto is_affordable = [&](const Matrix& matrix) {
    return cost(matrix) <= matrix.count / per_byte;
  };
  // What these leave of the gradient's budget pays for the payload headers of small matrices.
  std::size_t spare = traits.keeps_gradients ? 0 : gradient.count / per_byte;
  for (const Matrix& matrix : found)
    spare -= is_affordable(matrix) ? std::min(spare, cost(matrix)) : 0;
  std::vector<Matrix> chosen;
  for (const Matrix& matrix : found) {
    if (!is_affordable(matrix)) {
      if (matrix.count < matrices::kMinSubsidizedCount ||
          scales(matrix) > matrix.count / per_byte || cost(matrix) > spare)
        continue;
      spare -= cost(matrix);
    }
    chosen.push_back(matrix);
  }
  return chosen;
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

Matrix matrix_at(std::span<const Matrix> matrices, std::size_t offset) {
  const auto found = std::ranges::upper_bound(
      matrices, offset, {}, [](const Matrix& matrix) { return matrix.offset + matrix.count; });
  return found != matrices.end() && found->offset <= offset ? *found : Matrix{};
}

std::size_t bytes_for_scales(std::span<const Matrix> matrices, const Compressor& method) {
  std::size_t bytes = 0;
  for (const Matrix& matrix : matrices)
    bytes += method.column_bytes(matrix.count, matrix.columns) + matrices::kSplitBytes;
  return bytes;
}

}  // namespace tersum
