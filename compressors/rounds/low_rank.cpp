#include "compressors/rounds/low_rank.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>

#include "compressors/kernels/kernels.hpp"
#include "compressors/state/common_state.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

/// In double, with partial sums of a fixed shape.
double exact_dot(const float* a, const float* b, std::size_t count) {
  std::array<double, 8> sums{};
  std::size_t i = 0;
  for (; i + sums.size() <= count; i += sums.size())
    for (std::size_t lane = 0; lane < sums.size(); ++lane)
      sums[lane] += static_cast<double>(a[i + lane]) * b[i + lane];
  for (std::size_t lane = 0; i + lane < count; ++lane)
    sums[lane] += static_cast<double>(a[i + lane]) * b[i + lane];
  return ((sums[0] + sums[4]) + (sums[2] + sums[6])) + ((sums[1] + sums[5]) + (sums[3] + sums[7]));
}

}  // namespace

MatrixShape::MatrixShape(std::span<const std::size_t> shape, std::size_t wanted_rank) {
  if (shape.empty()) return;
  rows = shape[0];
  for (const std::size_t size : shape.subspan(1)) columns *= size;
  if (wanted_rank * (rows + columns) < rows * columns) rank = wanted_rank;
}

void multiply_right(const MatrixShape& shape, const float* matrix, const float* right,
                    float* left) {
  for (std::size_t i = 0; i < shape.rows; ++i)
    for (std::size_t c = 0; c < shape.rank; ++c)
      left[c * shape.rows + i] =
          kernels::dot(matrix + i * shape.columns, right + c * shape.columns, shape.columns);
}

void multiply_left(const MatrixShape& shape, const float* matrix, const float* left, float* right) {
  std::fill_n(right, shape.rank * shape.columns, 0.0f);
  for (std::size_t i = 0; i < shape.rows; ++i)
    for (std::size_t c = 0; c < shape.rank; ++c)
      kernels::add_scaled(right + c * shape.columns, left[c * shape.rows + i],
                          matrix + i * shape.columns, shape.columns);
}

void multiply_factors(const MatrixShape& shape, const float* left, const float* right,
                      float* matrix) {
  for (std::size_t i = 0; i < shape.rows; ++i) {
    float* const row = matrix + i * shape.columns;
    kernels::multiply(right, left[i], row, shape.columns);
    for (std::size_t c = 1; c < shape.rank; ++c)
      kernels::add_scaled(row, left[c * shape.rows + i], right + c * shape.columns, shape.columns);
  }
}

void orthonormalise(float* factor, std::size_t length, std::size_t rank) {
  constexpr double kLeast = 8 * std::numeric_limits<float>::epsilon();
  for (std::size_t c = 0; c < rank; ++c) {
    float* const column = factor + c * length;
    const double before = std::sqrt(exact_dot(column, column, length));
    for (int pass = 0; pass < 2; ++pass)
      for (std::size_t other = 0; other < c; ++other) {
        const float* const base = factor + other * length;
        kernels::add_scaled(column, -static_cast<float>(exact_dot(column, base, length)), base,
                            length);
      }
    const double norm = std::sqrt(exact_dot(column, column, length));
    // An infinity or a NaN goes on, so that all ranks hear of it.
    const double factor_of_column = norm <= kLeast * before ? 0 : 1 / norm;
    for (std::size_t i = 0; i < length; ++i)
      column[i] = static_cast<float>(column[i] * factor_of_column);
  }
}

void fill_empty_columns(float* factor, std::size_t length, std::size_t rank,
                        const SliceContext& context) {
  const DrawStream stream = draw_stream(context, Purpose::Factors);
  for (std::size_t c = 0; c < rank; ++c) {
    const std::span<float> column(factor + c * length, length);
    if (std::ranges::any_of(column, [](float x) { return x != 0; })) continue;
    for (std::size_t i = 0; i < length; ++i) {
      // The sum of four uniform numbers is nearly normal, without functions that differ by machine.
      double sum = 0;
      for (const std::uint32_t word : draw(stream, c * length + i)) sum += word;
      column[i] = static_cast<float>(sum * 0x1p-32 - 2);
    }
  }
}

LowRankMethod::LowRankMethod(std::string_view name, std::uint16_t id, SpecParameters& parameters)
    : LowRankMethod(name, id,
                    static_cast<std::size_t>(parameters.get_integer("rank", 4, 1, 1024))) {}

LowRankMethod::LowRankMethod(std::string_view name, std::uint16_t id, std::size_t rank)
    : RoundsMethod({.name = name, .wire_id = id, .bias = Bias::Contractive},
                   std::string(name) + ":rank=" + std::to_string(rank)),
      rank_(rank) {}

std::unique_ptr<CompressorState> LowRankMethod::make_shaped_state(
    std::span<const std::size_t> shape) const {
  const MatrixShape matrix(shape, rank_);
  if (matrix.rank == 0) return nullptr;
  return make_common_state(matrix.factors());
}

Rounds LowRankMethod::exchange(Contribution part) const {
  const MatrixShape shape(part.shape, rank_);
  if (shape.rank == 0) {
    std::ranges::copy(part.input, part.sum.begin());
    co_yield Reduce(part.sum);
    std::ranges::fill(part.rest, 0.0f);
    co_return;
  }
  StepBuffers& state = buffers(part, shape.factors());
  const std::span<float> factors(state.next(0, 0), shape.factors());
  std::copy_n(state.current(0, 0), factors.size(), factors.data());
  const auto left = factors.first(shape.rank * shape.rows);
  const auto right = factors.subspan(left.size());
  for (Rounds rounds = improve(part, shape, left, right); rounds.next();) co_yield rounds.round();
  multiply_factors(shape, left.data(), right.data(), part.sum.data());
  part.take_off_share();
  state.mark_written(0, factors.size());
}

}  // namespace tersum::compressors
