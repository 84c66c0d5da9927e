// Matrices of gradients and their thin factors, for PowerSGD and its kin. Every rank that computes
// on the same bits gets the same bits.
#pragma once

#include <cstddef>
#include <span>
#include <string>

#include "compressors/recipe.hpp"
#include "compressors/rounds/method.hpp"

namespace tersum::compressors {

/// A gradient as a matrix: its first dimension times all others. What is no matrix, or has no fewer
/// numbers as two factors of `rank` columns, is sent as it is: `rank` is 0 then.
struct MatrixShape {
  MatrixShape(std::span<const std::size_t> shape, std::size_t wanted_rank);

  /// Numbers in both factors.
  std::size_t factors() const noexcept { return rank * (rows + columns); }

  std::size_t rows = 1, columns = 1, rank = 0;
};

// Factors are stored column after column: a column of the left one has `rows` numbers, of the right
// one `columns`. `matrix` is stored row after row.

/// left = matrix * right.
void multiply_right(const MatrixShape& shape, const float* matrix, const float* right, float* left);
/// right = transposed matrix * left.
void multiply_left(const MatrixShape& shape, const float* matrix, const float* left, float* right);
/// matrix = left * transposed right.
void multiply_factors(const MatrixShape& shape, const float* left, const float* right,
                      float* matrix);

/// Makes the `rank` columns of `length` numbers orthonormal (Gram-Schmidt, each column twice). One
/// that depends on those before it becomes 0.
void orthonormalise(float* factor, std::size_t length, std::size_t rank);

/// Columns that are all 0 get random numbers, the same on all ranks: nothing can grow from 0.
void fill_empty_columns(float* factor, std::size_t length, std::size_t rank,
                        const SliceContext& context);

/// What powersgd and acpsgd have in common: a sum becomes the product of two thin factors, which the
/// next step starts from. What is no matrix is summed as it is.
class LowRankMethod : public RoundsMethod, public HasRecipe {
 public:
  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const final;
  Rounds exchange(Contribution part) const final;

  void describe(Recipe& recipe) const override { recipe.rank = rank_; }

 protected:
  /// Parameter "rank".
  LowRankMethod(std::string_view name, std::uint16_t id, SpecParameters& parameters);

  /// Turns the factors of the step before, zeros at first, into those of this one.
  virtual Rounds improve(const Contribution& part, const MatrixShape& shape, std::span<float> left,
                         std::span<float> right) const = 0;

 private:
  LowRankMethod(std::string_view name, std::uint16_t id, std::size_t rank);

  std::size_t rank_;
};

}  // namespace tersum::compressors
