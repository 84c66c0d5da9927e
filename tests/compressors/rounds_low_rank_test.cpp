// powersgd and acpsgd against their mathematics, in double.
#include <gtest/gtest.h>

#include <cmath>

#include "conformance/compressors_support.hpp"
#include "conformance/rounds_together.hpp"

namespace tersum::test {
namespace {

using Matrix = std::vector<std::vector<double>>;  // its rows

Matrix matrix_of(std::span<const float> values, std::size_t rows) {
  const std::size_t columns = values.size() / rows;
  Matrix matrix(rows);
  for (std::size_t i = 0; i < rows; ++i)
    matrix[i].assign(values.begin() + static_cast<std::ptrdiff_t>(i * columns),
                     values.begin() + static_cast<std::ptrdiff_t>((i + 1) * columns));
  return matrix;
}

Matrix transposed(const Matrix& a) {
  Matrix result(a[0].size(), std::vector<double>(a.size()));
  for (std::size_t i = 0; i < a.size(); ++i)
    for (std::size_t j = 0; j < a[0].size(); ++j) result[j][i] = a[i][j];
  return result;
}

Matrix product(const Matrix& a, const Matrix& b) {
  Matrix result(a.size(), std::vector<double>(b[0].size()));
  for (std::size_t i = 0; i < a.size(); ++i)
    for (std::size_t k = 0; k < b.size(); ++k)
      for (std::size_t j = 0; j < b[0].size(); ++j) result[i][j] += a[i][k] * b[k][j];
  return result;
}

/// Gram-Schmidt on the columns.
Matrix orthonormal(const Matrix& a) {
  Matrix columns = transposed(a);
  for (std::size_t c = 0; c < columns.size(); ++c) {
    double norm = 0;
    for (std::size_t other = 0; other < c; ++other) {
      double overlap = 0;
      for (std::size_t i = 0; i < a.size(); ++i) overlap += columns[c][i] * columns[other][i];
      for (std::size_t i = 0; i < a.size(); ++i) columns[c][i] -= overlap * columns[other][i];
    }
    for (const double x : columns[c]) norm += x * x;
    for (double& x : columns[c]) x /= std::sqrt(norm);
  }
  return transposed(columns);
}

/// A factor as the state has it: column after column.
Matrix factor_of(const CompressorState& state, std::size_t first, std::size_t length,
                 std::size_t rank) {
  const Bytes saved = state.save();
  Floats values(rank * length);
  std::memcpy(values.data(), saved.data() + 16 + 4 * first, values.size() * 4);
  return transposed(matrix_of(values, rank));
}

void expect_near(std::span<const float> found, const Matrix& expected, double tolerance) {
  const std::size_t columns = expected[0].size();
  for (std::size_t i = 0; i < found.size(); ++i)
    ASSERT_NEAR(found[i], expected[i / columns][i % columns], tolerance) << i;
}

Matrix sum_of(const std::vector<Floats>& inputs, std::size_t rows) {
  Matrix sum = matrix_of(inputs[0], rows);
  for (std::size_t r = 1; r < inputs.size(); ++r) {
    const Matrix one = matrix_of(inputs[r], rows);
    for (std::size_t i = 0; i < rows; ++i)
      for (std::size_t j = 0; j < sum[0].size(); ++j) sum[i][j] += one[i][j];
  }
  return sum;
}

TEST(PowerSgd, GoldenRoundsOfAMatrixOfRankOne) {
  // (3, 4, 0) times (1, 0, 2, 0), half of it on each of two ranks.
  const Floats half = {1.5f, 0, 3, 0, 2, 0, 4, 0, 0, 0, 0, 0};
  RanksTogether ranks(make_compressor("powersgd:rank=1"), 2, {3, 4});
  const auto sums = ranks.step({half, half}, {.seed = 1});
  EXPECT_EQ(sums[0], sums[1]);
  for (std::size_t i = 0; i < 12; ++i) EXPECT_NEAR(sums[0][i], 2 * half[i], 1e-5);
  ASSERT_EQ(ranks.records().size(), 2u);
  // Whatever the random factor is, the first sum has the direction (0.6, 0.8, 0); the second is
  // then half of 5 (1, 0, 2, 0) from each rank.
  Floats left(3), right(4);
  std::memcpy(left.data(), ranks.records()[0][0].bytes.data(), 12);
  EXPECT_NEAR(left[0] / left[1], 0.75, 1e-6);
  EXPECT_EQ(left[2], 0);
  const float sign = left[0] < 0 ? -1.0f : 1.0f;
  ASSERT_EQ(ranks.records()[1][0].bytes.size(), 16u);
  std::memcpy(right.data(), ranks.records()[1][0].bytes.data(), 16);
  EXPECT_EQ(right, (Floats{sign * 2.5f, 0, sign * 5, 0}));
}

TEST(PowerSgd, IsOnePowerIterationOnTheSumOfAllRanks) {
  constexpr std::size_t kRows = 13, kColumns = 21, kRank = 3;
  for (int count = 1; count <= 5; ++count) {
    RanksTogether ranks(make_compressor("powersgd:rank=3"), count, {kRows, 7, 3});
    for (unsigned step = 0; step < 4; ++step) {
      const auto inputs = gaussians(count, kRows * kColumns, step);
      const Matrix right = factor_of(*ranks.states()[0], kRank * kRows, kColumns, kRank);
      const auto sums = ranks.step(inputs, {.seed = 5, .step = step, .key = 8});
      ranks.commit();
      for (const Floats& sum : sums) EXPECT_EQ(bits(sum), bits(sums[0]));
      if (step == 0) continue;  // its factor is random
      const Matrix total = sum_of(inputs, kRows);
      const Matrix left = orthonormal(product(total, right));
      expect_near(sums[0], product(left, transposed(product(transposed(total), left))), 1e-4);
    }
  }
}

TEST(AcpSgd, ComputesOneFactorInEachStep) {
  constexpr std::size_t kRows = 9, kColumns = 14, kRank = 2;
  for (int count = 1; count <= 5; ++count) {
    RanksTogether ranks(make_compressor("acpsgd:rank=2"), count, {kRows, kColumns});
    for (unsigned step = 0; step < 5; ++step) {
      const auto inputs = gaussians(count, kRows * kColumns, step);
      const Matrix left = factor_of(*ranks.states()[0], 0, kRows, kRank);
      const Matrix right = factor_of(*ranks.states()[0], kRank * kRows, kColumns, kRank);
      const auto sums = ranks.step(inputs, {.seed = 5, .step = step});
      ranks.commit();
      for (const Floats& sum : sums) EXPECT_EQ(bits(sum), bits(sums[0]));
      ASSERT_EQ(ranks.records().size(), 1u);
      EXPECT_EQ(ranks.records()[0][0].bytes.size(), 4 * kRank * (step % 2 == 0 ? kRows : kColumns));
      if (step == 0) continue;  // its factor is random
      const Matrix total = sum_of(inputs, kRows);
      const Matrix base = orthonormal(step % 2 == 0 ? right : left);
      expect_near(sums[0],
                  step % 2 == 0 ? product(product(total, base), transposed(base))
                                : product(base, transposed(product(transposed(total), base))),
                  1e-4);
    }
  }
}

class LowRank : public testing::TestWithParam<std::string> {};
INSTANTIATE_TEST_SUITE_P(With, LowRank, testing::Values("powersgd:rank=2", "acpsgd:rank=2"),
                         [](const auto& spec) { return test_name(spec.param); });

// Singular values 8, 4, 2 and 1 on vectors that are columns of a Hadamard matrix.
TEST_P(LowRank, WarmStartFindsTheBestApproximation) {
  constexpr std::size_t kSize = 16;
  const auto wave = [](std::size_t k, std::size_t i) {
    return std::popcount(k & i) % 2 == 0 ? 0.25f : -0.25f;
  };
  Floats values(kSize * kSize);
  for (std::size_t k = 0; k < 4; ++k)
    for (std::size_t i = 0; i < kSize; ++i)
      for (std::size_t j = 0; j < kSize; ++j)
        values[i * kSize + j] += static_cast<float>(8 >> k) * wave(k + 1, i) * wave(k + 9, j);
  RanksTogether ranks(make_compressor(GetParam()), 1, {kSize, kSize});
  Floats sum;
  for (unsigned step = 0; step < 40; ++step) {
    sum = ranks.step({values}, {.step = step})[0];
    ranks.commit();
  }
  EXPECT_NEAR(squared_distance(sum, values), 2 * 2 + 1 * 1, 1e-3);
}

TEST_P(LowRank, FeedbackLosesNothingAndAllOfItArrives) {
  constexpr std::size_t kCount = 12 * 30;
  for (int count = 1; count <= 5; ++count) {
    RanksTogether ranks(make_compressor(GetParam() + "+ef"), count, {12, 30});
    Floats given(kCount), arrived(kCount);
    double owed = 0;
    for (unsigned step = 0; step < 60; ++step) {
      auto inputs = gaussians(count, kCount, step);
      for (Floats& input : inputs) {
        if (step >= 20) input.assign(kCount, 0.0f);
        for (std::size_t i = 0; i < kCount; ++i) given[i] += input[i];
      }
      const Floats sum = ranks.step(inputs, {.step = step})[0];
      ranks.commit();
      for (std::size_t i = 0; i < kCount; ++i) arrived[i] += sum[i];
      if (step == 19) owed = squared_distance(given, arrived);
    }
    Floats rest(kCount), one(kCount);
    for (const auto& state : ranks.states()) {
      const Bytes saved = state->save();
      std::memcpy(one.data(), saved.data() + 16, 4 * kCount);
      for (std::size_t i = 0; i < kCount; ++i) rest[i] += one[i];
    }
    for (std::size_t i = 0; i < kCount; ++i) ASSERT_NEAR(arrived[i] + rest[i], given[i], 1e-3) << i;
    EXPECT_LT(squared_distance(given, arrived), 1e-3 * owed);
  }
}

TEST_P(LowRank, VectorsAndSmallMatricesAreSentAsTheyAre) {
  for (const std::vector<std::size_t>& shape :
       {std::vector<std::size_t>{24}, {4, 4}, {1, 24}, {24, 1}, {0, 5}, {2, 3, 2}}) {
    std::size_t count = 1;
    for (const std::size_t size : shape) count *= size;
    RanksTogether ranks(make_compressor(GetParam() + "+ef"), 2, shape);
    const Floats a = gaussian(count, 1), b = gaussian(count, 2);
    const auto sums = ranks.step({a, b}, {});
    for (std::size_t i = 0; i < count; ++i) EXPECT_EQ(sums[0][i], a[i] + b[i]);
  }
}

TEST_P(LowRank, WhatIsNotFiniteIsLoudOnAllRanks) {
  for (const float bad : {kNan, kInfinity}) {
    RanksTogether ranks(make_compressor(GetParam()), 2, {12, 30});
    Floats broken = gaussian(360, 1);
    broken[77] = bad;
    for (const Floats& sum : ranks.step({gaussian(360, 2), broken}, {}))
      EXPECT_FALSE(std::isfinite(sum[77]));
  }
}

// A gradient of zeros must not end the iteration for ever.
TEST_P(LowRank, GoesOnAfterZeros) {
  RanksTogether ranks(make_compressor(GetParam()), 1, {12, 30});
  for (unsigned step = 0; step < 8; ++step) {
    const Floats input = step < 4 ? Floats(360, 0.0f) : gaussian(360, 1);
    const Floats sum = ranks.step({input}, {.step = step})[0];
    ranks.commit();
    if (step < 4) {
      EXPECT_EQ(squared_norm(sum), 0);
    } else {
      EXPECT_LT(squared_distance(sum, input), squared_norm(input));
    }
  }
}

/// A 12 by 8 matrix with singular values 6, 3, 2 and 1.
Floats spectrum() {
  Floats values(12 * 8);
  const double sizes[] = {6, 3, 2, 1};
  for (std::size_t k = 0; k < 4; ++k)
    for (std::size_t i = 0; i < 8; ++i)  // the last four rows are 0
      for (std::size_t j = 0; j < 8; ++j)
        values[i * 8 + j] +=
            static_cast<float>(sizes[k] / 8 * (std::popcount(k & i) % 2 == 0 ? 1 : -1) *
                               (std::popcount((k + 3) & j) % 2 == 0 ? 1 : -1));
  return values;
}

// With room for 2 terms of 6, 3, 2 and 1: 6 is no more than its share of 12, so the chances are 1, 1/2,
// 1/3 and 1/6. Variance: 9 (2 - 1) + 4 (3 - 1) + 1 (6 - 1) = 22.
TEST(Atomo, DrawsTermsWithTheLeastVariance) {
  const Floats matrix = spectrum();
  for (int count = 1; count <= 3; ++count) {
    RanksTogether ranks(make_compressor("atomo:rank=2"), count, {12, 8});
    const std::vector<Floats> inputs(static_cast<std::size_t>(count), matrix);
    std::vector<double> mean(matrix.size());
    double variance = 0, terms = 0;
    constexpr unsigned kSteps = 1000;
    for (unsigned step = 0; step < kSteps; ++step) {
      const auto sums = ranks.step(inputs, {.step = step});
      for (const Floats& sum : sums) ASSERT_EQ(bits(sum), bits(sums[0]));
      for (std::size_t i = 0; i < matrix.size(); ++i) {
        mean[i] += sums[0][i] / kSteps;
        const double error = sums[0][i] - static_cast<double>(count) * matrix[i];
        variance += error * error / kSteps;
      }
      const double senders = count > 1 ? count - 1 : 1;  // each sends its message to all others
      terms +=
          (static_cast<double>(ranks.records()[0][0].bytes.size()) / senders - 8) / 80 / kSteps;
    }
    EXPECT_NEAR(variance, 22 * count, 4 * count);
    if (count > 1) {
      EXPECT_NEAR(terms, 2, 0.15);
    }
    for (std::size_t i = 0; i < matrix.size(); ++i)
      ASSERT_NEAR(mean[i], static_cast<double>(count) * matrix[i], 0.2 * count);
  }
}

TEST(Atomo, SendsAGradientOfFewSamplesWhole) {
  constexpr std::size_t kRows = 300, kColumns = 200, kSamples = 5;
  Floats matrix(kRows * kColumns);
  for (unsigned sample = 0; sample < kSamples; ++sample) {
    const Floats u = gaussian(kRows, sample + 1), v = gaussian(kColumns, sample + 100);
    for (std::size_t i = 0; i < matrix.size(); ++i) matrix[i] += u[i / kColumns] * v[i % kColumns];
  }
  RanksTogether ranks(make_compressor("atomo:rank=20"), 2, {kRows, kColumns});
  const Floats sum = ranks.step({matrix, Floats(matrix.size())}, {})[1];
  for (std::size_t i = 0; i < matrix.size(); ++i) ASSERT_NEAR(sum[i], matrix[i], 1e-4);
  // And no terms of rounding errors.
  EXPECT_EQ(ranks.records()[0][0].bytes.size(), 8 + kSamples * (kRows + kColumns) * sizeof(float));
}

TEST(Atomo, TakesEitherSideAsTheLongerOne) {
  const Floats matrix = spectrum();
  Floats turned(matrix.size());
  for (std::size_t i = 0; i < 12; ++i)
    for (std::size_t j = 0; j < 8; ++j) turned[j * 12 + i] = matrix[i * 8 + j];
  const SliceContext context{.seed = 4, .step = 1};
  const Floats a =
      RanksTogether(make_compressor("atomo:rank=2"), 1, {12, 8}).step({matrix}, context)[0];
  const Floats b =
      RanksTogether(make_compressor("atomo:rank=2"), 1, {8, 12}).step({turned}, context)[0];
  for (std::size_t i = 0; i < 12; ++i)
    for (std::size_t j = 0; j < 8; ++j) EXPECT_NEAR(a[i * 8 + j], b[j * 12 + i], 1e-4);
}

// Slices of 8 that vary in two directions only: after learning these, nothing is lost.
TEST(GradiVeq, FindsTheDirectionsInWhichSlicesVary) {
  const auto slices = [](unsigned seed) {
    const Floats weights = gaussian(2 * 20, seed);
    Floats values;
    for (std::size_t s = 0; s < 20; ++s)
      for (std::size_t i = 0; i < 8; ++i)
        values.push_back(weights[2 * s] * (i % 2 == 0 ? 1.0f : -1.0f) +
                         weights[2 * s + 1] * (i < 4 ? 3.0f : 1.0f));
    values.push_back(7);  // beyond the last whole slice
    return values;
  };
  for (int count = 1; count <= 5; ++count) {
    RanksTogether ranks(make_compressor("gradiveq:slice=8,kept=2,learn=2,use=3"), count, {161});
    for (unsigned step = 0; step < 10; ++step) {
      std::vector<Floats> inputs;
      Floats exact(161);
      for (int r = 0; r < count; ++r) {
        inputs.push_back(slices(step * 10 + static_cast<unsigned>(r)));
        for (std::size_t i = 0; i < 161; ++i) exact[i] += inputs.back()[i];
      }
      const auto sums = ranks.step(inputs, {.step = step});
      ranks.commit();
      EXPECT_EQ(ranks.records()[0][0].bytes.size(), step % 5 < 2 ? 4 * 161u : 4 * 41u);
      for (const Floats& sum : sums) EXPECT_EQ(bits(sum), bits(sums[0]));
      for (std::size_t i = 0; i < 161; ++i) ASSERT_NEAR(sums[0][i], exact[i], 1e-3) << step;
    }
  }
}

// Of a gradient in no learnt direction nothing arrives.
TEST(GradiVeq, IsAProjection) {
  RanksTogether ranks(make_compressor("gradiveq:slice=4,kept=1,learn=1,use=9+ef"), 1, {4});
  ranks.step({{1, 1, 1, 1}}, {.step = 0});
  ranks.commit();
  const Floats sum = ranks.step({{3, 1, 0, 0}}, {.step = 1})[0];
  for (const float x : sum) EXPECT_NEAR(x, 1, 1e-5);
  ranks.commit();
  const Floats again = ranks.step({{0, 0, 0, 0}}, {.step = 2})[0];
  for (const float x : again) EXPECT_NEAR(x, 0, 1e-5);
}

}  // namespace
}  // namespace tersum::test
