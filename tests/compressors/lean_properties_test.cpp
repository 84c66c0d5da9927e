// What lean promises of every tensor, checked on seeded random ones across the range of fp32.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <string>
#include <vector>

#include "conformance/compressors_support.hpp"
#include "conformance/hard_tensors.hpp"

namespace tersum::test {
namespace {

class LeanProperties : public testing::TestWithParam<int> {
 protected:
  const std::shared_ptr<const Compressor> lean_ =
      make_compressor("lean:bits=" + std::to_string(GetParam()));
};

TEST_P(LeanProperties, FiniteStaysFiniteAndZerosStayZero) {
  for (unsigned seed = 0; seed < 400; ++seed) {
    const auto [x, columns] = hard_tensor(seed, -149, 128);
    const Floats found = round_trip(*lean_, x, {.step = seed, .columns = columns});
    for (std::size_t i = 0; i < x.size(); ++i)
      ASSERT_TRUE(x[i] == 0 ? found[i] == 0 : std::isfinite(found[i])) << seed << ", " << i;
  }
}

TEST_P(LeanProperties, InfAndNaNArriveAndSpoilOnlyTheirBlock) {
  for (unsigned seed = 0; seed < 100; ++seed) {
    auto [x, columns] = hard_tensor(seed, -149, 128);
    const std::size_t place = std::size_t{seed} * 7919 % x.size();
    x[place] = seed % 3 == 0 ? kNan : seed % 3 == 1 ? kInfinity : -kInfinity;
    const Floats found = round_trip(*lean_, x, {.columns = columns});
    for (std::size_t i = 0; i < x.size(); ++i)
      ASSERT_EQ(std::isfinite(found[i]), i / 64 != place / 64) << seed << ", " << i;
  }
}

// Without bias, the squared error of a sum of draws is about the sum of their squared errors.
TEST_P(LeanProperties, TheMeanConvergesAndTheErrorIsBelowHalfTheSquaredNorm) {
  constexpr std::uint64_t kDraws = 200;
  for (unsigned seed = 0; seed < 120; ++seed) {
    const auto [x, columns] = hard_tensor(seed, -100, 125);
    std::vector<double> errors(x.size()), squares(x.size());
    for (std::uint64_t step = 0; step < kDraws; ++step) {
      const Floats found = round_trip(*lean_, x, {.step = step, .columns = columns});
      for (std::size_t i = 0; i < x.size(); ++i) {
        const double error = static_cast<double>(found[i]) - x[i];
        errors[i] += error;
        squares[i] += error * error;
      }
    }
    // With 1 bit, what is below the precision of fp32 beside an outlier can be lost.
    const double slack = GetParam() == 1 ? 0x1p-24 * largest(x) : 0;
    double total = 0;
    for (std::size_t i = 0; i < x.size(); ++i) {
      ASSERT_LE(std::abs(errors[i]), 6 * std::sqrt(squares[i]) + slack) << seed << ", " << i;
      total += squares[i] / kDraws;
    }
    if (GetParam() >= 3) {
      ASSERT_LE(total, 0.5 * squared_norm(x)) << seed;
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Bits, LeanProperties, testing::Values(1, 2, 3, 4, 8));

}  // namespace
}  // namespace tersum::test
