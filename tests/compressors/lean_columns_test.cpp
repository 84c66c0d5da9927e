// lean on matrices, whose columns it scales, and with 8 bits.
#include <gtest/gtest.h>
#include <hwy/highway.h>

#include <array>
#include <cmath>
#include <limits>
#include <string>
#include <vector>

#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

constexpr std::array kAllWidths{"lean:bits=8", "lean:bits=4", "lean:bits=3", "lean:bits=2",
                                "lean:bits=1"};

/// Normal numbers, of which those in every 50th column are 300 times as large.
Floats with_outlier_columns(std::size_t count, std::uint32_t columns) {
  Floats x = gaussian(count, 3);
  for (std::size_t i = 0; i < count; ++i) x[i] *= i % columns % 50 == 7 ? 3e-3F : 1e-5F;
  return x;
}

/// Returns the largest ratio of a column's squared error to its squared norm.
double worst_column(const Floats& x, const Floats& found, std::uint32_t columns) {
  std::vector<double> errors(columns), squares(columns);
  for (std::size_t i = 0; i < x.size(); ++i) {
    errors[i % columns] += std::pow(found[i] - x[i], 2);
    squares[i % columns] += std::pow(x[i], 2);
  }
  double worst = 0;
  for (std::size_t c = 0; c < columns; ++c) worst = std::max(worst, errors[c] / squares[c]);
  return worst;
}

TEST(LeanColumns, AnOutlierColumnGivesItsNeighboursNoMoreNoise) {
  for (const auto& [spec, most] :
       {std::pair("lean:bits=8", 2e-4), {"lean:bits=4", 0.05}, {"lean:bits=2", 0.6}}) {
    const auto compressor = make_compressor(spec);
    for (const std::uint32_t columns : {16U, 100U, 768U, 2100U}) {
      const Floats x = with_outlier_columns(std::size_t{150} * columns + 5, columns);
      EXPECT_LT(worst_column(x, round_trip(*compressor, x, {.columns = columns}), columns), most)
          << spec << ", " << columns;
      EXPECT_GT(worst_column(x, round_trip(*compressor, x, {}), columns), 2 * most) << spec;
    }
  }
}

// The first layer of a pretrained model has input channels that its norm almost switches off.
TEST(LeanColumns, OneBitForEachColumnProtectsTheSmallColumnsOfAThinMatrix) {
  constexpr std::uint32_t kColumns = 4096;
  const auto compressor = make_compressor("lean");
  for (const std::size_t rows : {3U, 15U}) {
    Floats x = gaussian(rows * kColumns, 6);
    for (std::size_t i = 0; i < x.size(); i += 16) x[i] /= 16;
    const auto error_of_small = [&](std::uint32_t columns) {
      const Floats found = round_trip(*compressor, x, {.columns = columns});
      double sum = 0;
      for (std::size_t i = 0; i < x.size(); i += 16) sum += std::pow(found[i] - x[i], 2);
      return sum;
    };
    EXPECT_LT(error_of_small(kColumns), error_of_small(0) / 20) << rows;
    EXPECT_EQ(compressor->column_bytes(x.size(), kColumns), kColumns / 8);
  }
}

// Keras, JAX and GPT-2 keep a layer's inputs in the rows. With one sum for each column, the scales
// would follow that row alone, and the error would be far larger.
TEST(LeanColumns, AnOutlierRowGivesTheOtherRowsLittleMoreNoise) {
  constexpr std::uint32_t kColumns = 1024;
  Floats x = gaussian(std::size_t{64} * kColumns, 4);
  for (float& value : std::span(x).first(kColumns)) value *= 1e4F;
  const Floats found = round_trip(*make_compressor("lean"), x, {.columns = kColumns});
  double error = 0;
  for (std::size_t i = kColumns; i < x.size(); ++i) error += std::pow(found[i] - x[i], 2);
  EXPECT_LT(error / static_cast<double>(x.size() - kColumns), 0.02);
}

/// Matrices with 64 rows and `columns` columns, in which a column's mean says little about it.
std::vector<Floats> spiky_matrices(std::uint32_t columns) {
  const std::size_t count = std::size_t{64} * columns;
  std::vector<Floats> all(4, gaussian(count, 5));
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t row = i / columns, column = i % columns;
    all[0][i] *= row == 3 ? 100.0F : 1e-36F;                     // a confident softmax
    all[1][i] *= row == column % 64 || column == 0 ? 1 : 1e-9F;  // rarely active columns
    all[2][i] *= row == 5 || column % 64 == 5 ? 300.0F : 1;      // an outlier row and column
    all[3][i] *= column == 0 ? 1e6F : row == column % 64 ? 1.0F : 0.0F;
  }
  return all;
}

TEST(LeanColumns, ScalesNeverMakeTheErrorMuchLarger) {
  const Floats normal = gaussian(6400, 1);
  for (const char* spec : kAllWidths) {
    const auto compressor = make_compressor(spec);
    const double usual =
        squared_distance(round_trip(*compressor, normal), normal) / squared_norm(normal);
    for (const std::uint32_t columns : {64U, 100U}) {
      for (const Floats& x : spiky_matrices(columns)) {
        double scaled = 0, unscaled = 0;
        for (std::uint64_t step = 0; step < 20; ++step) {
          scaled +=
              squared_distance(round_trip(*compressor, x, {.step = step, .columns = columns}), x);
          unscaled += squared_distance(round_trip(*compressor, x, {.step = step}), x);
        }
        // Zeros get no noise, so the unscaled error of a sparse matrix can be far below the usual.
        EXPECT_LT(scaled, 4 * std::max(unscaled, 20 * usual * squared_norm(x)))
            << spec << ", " << columns;
      }
    }
  }
}

TEST(LeanColumns, EachElementIsRightOnAverage) {
  constexpr std::uint32_t kColumns = 24;
  constexpr std::uint64_t kTrials = 2000;
  const Floats x = with_outlier_columns(std::size_t{48} * kColumns, kColumns);
  for (const char* spec : kAllWidths) {
    const auto compressor = make_compressor(spec);
    std::vector<double> errors(x.size()), squares(x.size());
    for (std::uint64_t step = 0; step < kTrials; ++step) {
      const Floats found = round_trip(*compressor, x, {.step = step, .columns = kColumns});
      for (std::size_t i = 0; i < x.size(); ++i) {
        errors[i] += found[i] - x[i];
        squares[i] += std::pow(found[i] - x[i], 2);
      }
    }
    for (std::size_t i = 0; i < x.size(); ++i)
      ASSERT_LE(std::abs(errors[i]), 5 * std::sqrt(squares[i])) << spec << ", " << i;
  }
}

TEST(LeanColumns, ZerosStayAndWhatIsNotFiniteSpoilsOnlyItsBlock) {
  constexpr std::uint32_t kColumns = 128;
  Floats x = with_outlier_columns(std::size_t{64} * kColumns, kColumns);
  for (std::size_t i = 0; i < x.size(); ++i)
    if (i % kColumns == 3 || i / kColumns == 9 || i % kColumns / 32 == 3) x[i] = 0;
  x[20] = std::numeric_limits<float>::infinity();
  x[21] = std::numeric_limits<float>::quiet_NaN();
  for (const char* spec : kAllWidths) {
    const Floats found = round_trip(*make_compressor(spec), x, {.columns = kColumns});
    for (std::size_t i = 0; i < x.size(); ++i) {
      ASSERT_EQ(std::isnan(found[i]), i < 64) << spec << ", " << i;
      if (i >= 64 && x[i] == 0) {
        ASSERT_EQ(found[i], 0) << spec << ", " << i;
      }
      if (i >= 64 && i % kColumns == 20) {
        ASSERT_LT(std::abs(found[i]), 2e-4) << spec << ", " << i;
      }
    }
  }
}

TEST(LeanColumns, APowerOfTwoChangesOnlyTheExponentsAndTheLargestNumbersStayFinite) {
  constexpr std::uint32_t kColumns = 96;
  const Floats x = with_outlier_columns(std::size_t{64} * kColumns, kColumns);
  for (const char* spec : kAllWidths) {
    const auto compressor = make_compressor(spec);
    Floats scaled = x, expected = round_trip(*compressor, x, {.columns = kColumns});
    for (Floats* values : {&scaled, &expected})
      for (float& value : *values) value *= 0x1p24F;
    EXPECT_TRUE(round_trip(*compressor, scaled, {.columns = kColumns}) == expected) << spec;
    for (std::size_t i = 0; i < x.size(); i += 3) scaled[i] = std::numeric_limits<float>::max();
    for (const float value : round_trip(*compressor, scaled, {.columns = kColumns}))
      ASSERT_TRUE(std::isfinite(value)) << spec;
  }
}

TEST(LeanColumns, EveryInstructionSetGivesTheSameBits) {
  const auto use = [](std::int64_t target) {
    hwy::SetSupportedTargetsForTest(target);
    hwy::GetChosenTarget().Update(hwy::SupportedTargets());
  };
  const SliceContext context{.columns = 37};
  for (const char* spec : kAllWidths) {
    const auto compressor = make_compressor(spec);
    for (const std::string& kind : input_kinds()) {
      const Floats x = make_input(kind, 4000, 1);
      const Bytes payload = encode(*compressor, x, context);
      const auto decoded = bits(decode(*compressor, payload, x.size(), context));
      for (const std::int64_t target : hwy::SupportedAndGeneratedTargets()) {
        use(target);
        EXPECT_TRUE(encode(*compressor, x, context) == payload) << spec << kind;
        EXPECT_TRUE(bits(decode(*compressor, payload, x.size(), context)) == decoded)
            << spec << kind;
      }
      use(0);
    }
  }
}

TEST(LeanColumns, APayloadIsRefusedWithOtherColumns) {
  const auto compressor = make_compressor("lean");
  const Floats x = gaussian(4096, 1);
  const Bytes payload = encode(*compressor, x, {.columns = 64});
  EXPECT_EQ(payload.size(), compressor->max_payload_bytes(4096) + 32 + 2);
  EXPECT_THROW(decode(*compressor, payload, 4096), Error);
  EXPECT_THROW(decode(*compressor, payload, 4096, {.columns = 128}), Error);
  EXPECT_THROW(decode(*compressor, encode(*compressor, x), 4096, {.columns = 64}), Error);
}

}  // namespace
}  // namespace tersum::test
