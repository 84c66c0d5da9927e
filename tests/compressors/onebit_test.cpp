// onebit and 3lc.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

TEST(OneBit, GoldenPayload) {
  // The mean of 1 and 3 is 2 = 0x40000000, that of -2 and -4 is -3 = 0xc0400000.
  const auto onebit = make_compressor("onebit");
  const Bytes payload = encode(*onebit, Floats{1.0f, -2.0f, 3.0f, -4.0f});
  EXPECT_EQ(payload,
            bytes({16,   0,    1,    0,    9,    0,    0,    0,    4,   0, 0, 0, 0, 0, 0, 0,  //
                   0x00, 0x00, 0x00, 0x40, 0x00, 0x00, 0x40, 0xc0, 0x0a}));
  EXPECT_EQ(decode(*onebit, payload, 4), (Floats{2.0f, -3.0f, 2.0f, -3.0f}));
}

TEST(OneBit, BlocksOfOneSignHaveOneMean) {
  EXPECT_EQ(round_trip(*make_compressor("onebit"), Floats{1, 2, 3}), (Floats{2, 2, 2}));
  EXPECT_EQ(round_trip(*make_compressor("onebit"), Floats{-1, -3}), (Floats{-2, -2}));
}

// ||C(x) - x||^2 = ||x||^2 - n m^2 - n' m'^2, which is at most what sign loses.
TEST(OneBit, ErrorIsGivenByTheMeans) {
  Floats x = gaussian(2048, 5);
  for (float& value : x) value += 0.3f;
  const Floats output = round_trip(*make_compressor("onebit:block=2048"), x);
  double expected = squared_norm(x);
  for (const bool negative : {false, true}) {
    double sum = 0, members = 0;
    for (const float value : x) {
      if (std::signbit(value) == negative) sum += value, members += 1;
    }
    expected -= sum * sum / members;
  }
  const double error = squared_distance(output, x);
  EXPECT_NEAR(error, expected, 1e-4 * expected);
  EXPECT_LT(error, squared_distance(round_trip(*make_compressor("sign:block=2048"), x), x));
}

TEST(ThreeLc, GoldenPayload) {
  // Maximum 1 = 0x3f800000; 1, -1, 0, 0, 1 are the digits 2 0 1 1 2 to base 3: 176.
  const auto three_lc = make_compressor("3lc");
  const Bytes payload = encode(*three_lc, Floats{1.0f, -0.6f, 0.2f, 0.0f, 0.9f});
  EXPECT_EQ(payload, bytes({18,   0,    1,    0,    5,  0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0,  //
                            0x00, 0x00, 0x80, 0x3f, 176}));
  EXPECT_EQ(decode(*three_lc, payload, 5), (Floats{1, -1, 0, 0, 1}));
}

TEST(ThreeLc, RunsOfZerosTakeOneByte) {
  // 1 0 0 0 0 is 202, and seven bytes of zeros are 241 + 7.
  const auto three_lc = make_compressor("3lc");
  Floats x(40, 0.0f);
  x[0] = 1;
  const Bytes payload = encode(*three_lc, x);
  EXPECT_EQ(payload, bytes({18, 0, 1, 0x80, 10,   0,    0,    0,    40,  0,  0, 0, 0, 0, 0, 0,  //
                            12, 0, 0, 0,    0x00, 0x00, 0x80, 0x3f, 202, 248}));
  EXPECT_EQ(decode(*three_lc, payload, 40), x);
  // Runs of every length.
  for (std::size_t zeros = 0; zeros < 200; ++zeros) {
    Floats y(zeros + 102, 0.0f);
    y.front() = -1;
    y[zeros + 1] = 1;
    ASSERT_EQ(round_trip(*three_lc, y), y) << zeros;
  }
  EXPECT_NEAR(static_cast<double>(encode(*three_lc, Floats(700'000, 0.0f)).size()), 10'000, 100);
}

TEST(ThreeLc, RunsAreAsLongAsCanBeWhateverLiesBetween) {
  const auto three_lc = make_compressor("3lc");
  std::mt19937 generator(1);
  for (int trial = 0; trial < 300; ++trial) {
    Floats x;
    Bytes expected;
    for (int part = 0; part <= trial % 6; ++part) {
      const std::size_t others = 1 + generator() % 70, zeros = generator() % 45;
      for (std::size_t i = 0; i < others; ++i) x.insert(x.end(), {1, 0, 0, 0, 0});
      expected.resize(expected.size() + others, std::byte{202});
      x.resize(x.size() + 5 * zeros);
      expected.resize(expected.size() + zeros / 14, std::byte{255});
      if (zeros % 14 > 0)
        expected.push_back(static_cast<std::byte>(zeros % 14 == 1 ? 121 : 241 + zeros % 14));
    }
    const Bytes payload = encode(*three_lc, x);
    ASSERT_EQ(decode(*three_lc, payload, x.size()), x);
    if (4 + expected.size() < x.size() / 5)
      ASSERT_EQ(Bytes(payload.begin() + 24, payload.end()), expected) << trial;
    else
      ASSERT_EQ(payload.size(), 20 + x.size() / 5) << trial;
  }
}

TEST(ThreeLc, SparsityMakesMoreZeros) {
  Floats x(10'000);
  for (std::size_t i = 0; i < x.size(); ++i) x[i] = static_cast<float>(i);
  std::ptrdiff_t last = -1;
  for (const char* spec : {"3lc", "3lc:sparsity=1.3", "3lc:sparsity=1.75", "3lc:sparsity=1.9"}) {
    const Floats output = round_trip(*make_compressor(spec), x);
    const auto zeros = std::count(output.begin(), output.end(), 0.0f);
    EXPECT_GT(zeros, last);
    EXPECT_LT(zeros, 10'000);  // the largest is always sent
    last = zeros;
  }
}

}  // namespace
}  // namespace tersum::test
