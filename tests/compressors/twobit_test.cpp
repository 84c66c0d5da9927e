#include <gtest/gtest.h>

#include <cmath>
#include <limits>

#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

double share_lost(const std::string& spec, const Floats& x) {
  return squared_distance(round_trip(*make_compressor(spec), x), x) / squared_norm(x);
}

TEST(TwoBit, GoldenPayload) {
  // The root mean square is 4.2. So the levels are 1, 3, 3, 1, 1,
  // and u = (1 + 21 + 15 + 2 + 3) / 21 = 2.
  const auto twobit = make_compressor("twobit");
  const Bytes payload = encode(*twobit, Floats{1, -7, 5, -2, 3});
  EXPECT_EQ(payload, bytes({32,   0,    1,
                            0,    4,    0,
                            0,    0,    5,
                            0,    0,    0,
                            0,    0,    0,
                            0,  //
                            0x00, 0x40, 0b11'01'10'00,
                            0b00}));
  EXPECT_EQ(decode(*twobit, payload, 5), (Floats{2, -6, 6, -2, 2}));
  EXPECT_EQ(twobit->max_payload_bytes(6400), 16U + 200 + 1600);
}

// The best fixed step loses 0.119, and qint's three levels more than twice as much.
TEST(TwoBit, LosesANinthOfNormalNumbersOfAnySize) {
  for (const float size : {1e-37F, 1e-20F, 1.0F, 1e20F, 5e37F})
    EXPECT_NEAR(share_lost("twobit", gaussian(64000, 1, size)), 0.114, 0.003) << size;
  EXPECT_GT(share_lost("qint:bits=2,block=64", gaussian(64000, 1)), 0.3);
}

TEST(TwoBit, ConstantBlocksLoseOnlyTheRoundingOfTheScale) {
  for (const float value : {0.7F, -3.0F, 1e-30F, 1e38F})
    EXPECT_LE(share_lost("twobit", Floats(100, value)), 0x1p-16) << value;
  EXPECT_EQ(round_trip(*make_compressor("twobit"), Floats(70, 0)), Floats(70, 0));
}

TEST(TwoBit, AnOutlierAloneIsTheWorstCase) {
  for (const std::size_t n : {32U, 64U, 4096U}) {
    Floats x(n, 0);
    x[7] = -5;
    EXPECT_NEAR(share_lost("twobit:block=" + std::to_string(n), x),
                1 - 9 / static_cast<double>(n + 8), 1e-5);
  }
}

TEST(TwoBit, TheLargestAndSmallestNumbersStayFiniteAndDoNotGrow) {
  using Limits = std::numeric_limits<float>;
  for (const float value : {Limits::max(), 1e-39F, 0x1.1p-134F}) {
    Floats x(64, value);
    x[0] = 0;
    EXPECT_LT(share_lost("twobit", Floats(64, value)), 1) << value;
    EXPECT_LE(share_lost("twobit", x), 1) << value;
  }
  EXPECT_EQ(round_trip(*make_compressor("twobit"), Floats(3, Limits::denorm_min())), Floats(3, 0));
}

TEST(TwoBit, RefusesScalesThatNoEncoderWrites) {
  const auto twobit = make_compressor("twobit");
  Bytes payload = encode(*twobit, Floats{1, 2});
  for (const unsigned scale : {0xbf80U, 0x7f80U, 0x7eabU}) {  // negative; infinite; 3 u is
    payload[16] = static_cast<std::byte>(scale & 0xffU);
    payload[17] = static_cast<std::byte>(scale >> 8);
    EXPECT_THROW(decode(*twobit, payload, 2), Error) << scale;
  }
}

}  // namespace
}  // namespace tersum::test
