// qsgd, nuqsgd, natural and ecq.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

TEST(Qsgd, GoldenPayload) {
  // Whole levels of the maximum 2 = 0x40000000, whatever is drawn: 2, -1, 0, 2 in 3 bits each.
  const auto qsgd = make_compressor("qsgd:levels=2,norm=max,block=64,coding=fixed");
  const Bytes payload = encode(*qsgd, Floats{2.0f, -1.0f, 0.0f, 2.0f});
  EXPECT_EQ(payload, bytes({13,   0,    1,    2,    6,    0,   0, 0, 4, 0, 0, 0, 0, 0, 0, 0,  //
                            0x00, 0x00, 0x00, 0x40, 0x3a, 0x04}));
  EXPECT_EQ(decode(*qsgd, payload, 4), (Floats{2.0f, -1.0f, 0.0f, 2.0f}));
}

TEST(Qsgd, GoldenPayloadInEliasCode) {
  // 2 is 1 1 0 and a 0 for its sign, -1 is 1 0 0 and a 1, each zero a 0: 70 bits instead of 192.
  const auto qsgd = make_compressor("qsgd:levels=2,norm=max,block=64");
  Floats x(64, 0.0f);
  x[0] = 2;
  x[1] = -1;
  const Bytes payload = encode(*qsgd, x);
  EXPECT_EQ(payload, bytes({13, 0, 1, 0x82, 17,   0,    0,    0,    64,   0, 0, 0, 0, 0, 0, 0,  //
                            28, 0, 0, 0,    0x00, 0x00, 0x00, 0x40, 0x93, 0, 0, 0, 0, 0, 0, 0, 0}));
  EXPECT_EQ(decode(*qsgd, payload, 64), x);
}

TEST(Qsgd, CodingChangesBytesOnly) {
  const Floats x = gaussian(5000, 1);
  for (const std::string spec : {"levels=1", "levels=7", "levels=16", "levels=16,norm=max",
                                 "levels=40", "levels=127", "levels=127,norm=max,block=64"}) {
    const auto elias = make_compressor("qsgd:" + spec);
    const auto fixed = make_compressor("qsgd:" + spec + ",coding=fixed");
    EXPECT_EQ(bits(round_trip(*elias, x)), bits(round_trip(*fixed, x)));
    EXPECT_LE(encode(*elias, x).size(), encode(*fixed, x).size());
  }
}

TEST(Qsgd, DefaultsCostAboutThreeBits) {
  const Bytes payload = encode(*make_compressor("qsgd"), gaussian(102'400, 1));
  EXPECT_LE(8 * static_cast<double>(payload.size()) / 102'400, 3.1);
}

TEST(Qsgd, NormSurvivesTinyAndHugeNumbers) {
  const auto qsgd = make_compressor("qsgd:levels=127,block=32");
  for (const float size : {1e-38f, 1e-30f, 1.0f, 1e30f, 5e37f}) {
    const Floats x(16, size);  // norm 4 * size: whatever is drawn, 31 or 32 of 127 levels
    for (const float value : round_trip(*qsgd, x)) EXPECT_NEAR(value / size, 1, 0.03);
  }
}

TEST(Nuqsgd, GoldenPayload) {
  // Norm 4 = 0x40800000; a half of it is level 6 of 7.
  const auto nuqsgd = make_compressor("nuqsgd:block=32");
  const Bytes payload = encode(*nuqsgd, Floats{2.0f, -2.0f, 2.0f, 2.0f});
  EXPECT_EQ(payload, bytes({15,   0,    1,    4,    6,    0,   0, 0, 4, 0, 0, 0, 0, 0, 0, 0,  //
                            0x00, 0x00, 0x80, 0x40, 0xe6, 0x66}));
  EXPECT_EQ(decode(*nuqsgd, payload, 4), (Floats{2.0f, -2.0f, 2.0f, 2.0f}));
}

TEST(Nuqsgd, SendsPowersOfTwoOfTheNorm) {
  const Floats x = gaussian(512, 2);
  const double norm = std::sqrt(squared_norm(x));
  for (const float value : round_trip(*make_compressor("nuqsgd"), x)) {
    if (value == 0) continue;
    const double exponent = std::log2(std::fabs(value) / norm);
    EXPECT_NEAR(exponent, std::round(exponent), 1e-5);
    EXPECT_GE(std::round(exponent), -6);
    EXPECT_LE(std::round(exponent), 0);
  }
}

TEST(Natural, GoldenPayload) {
  const auto natural = make_compressor("natural");
  const Bytes payload = encode(*natural, Floats{1.0f, -2.0f, 0.0f, 0.5f});
  EXPECT_EQ(payload, bytes({14,   0,    1,    0,    5,   0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0,  //
                            0x7f, 0x80, 0x00, 0x7e, 0x02}));
  EXPECT_EQ(decode(*natural, payload, 4), (Floats{1.0f, -2.0f, 0.0f, 0.5f}));
}

TEST(Natural, RoundsToANeighbouringPowerOfTwo) {
  const Floats x = gaussian(3000, 4);
  const Floats output = round_trip(*make_compressor("natural"), x);
  for (std::size_t i = 0; i < x.size(); ++i) {
    int exponent = 0;
    EXPECT_EQ(std::frexp(std::fabs(output[i]), &exponent), 0.5f);
    EXPECT_LE(std::fabs(output[i]), 2 * std::fabs(x[i]));
    EXPECT_GE(2 * std::fabs(output[i]), std::fabs(x[i]));
  }
}

TEST(Natural, NumbersBelowTheSmallestPowerAreRightOnAverage) {
  const auto natural = make_compressor("natural");
  double sum = 0;
  for (std::uint64_t step = 0; step < 40; ++step) {
    for (const float value : round_trip(*natural, Floats(1000, 0x1p-128f), {.step = step}))
      sum += value;
  }
  EXPECT_NEAR(sum / 40000 / 0x1p-128, 1, 0.05);
}

// h' = beta h + g - sent, and what is quantised is g + alpha h.
TEST(Ecq, AccumulatesWhatWasLost) {
  const auto ecq = make_compressor("ecq:alpha=0.5,beta=0.75,levels=64");
  const auto state = ecq->make_state(1000);
  Floats error(1000, 0.0f);
  for (unsigned step = 0; step < 5; ++step) {
    const Floats g = gaussian(1000, step);
    const Floats sent = decode(*ecq, encode(*ecq, g, {.step = step}, state.get()), 1000);
    state->commit();
    const Bytes saved = state->save();
    for (std::size_t i = 0; i < g.size(); ++i) {
      EXPECT_NEAR(sent[i], g[i] + 0.5f * error[i], 16 * 4.0 / 64);  // less than a level
      error[i] = 0.75f * error[i] + g[i] - sent[i];
      float kept = 0;
      std::memcpy(&kept, saved.data() + 16 + 4 * i, 4);
      EXPECT_NEAR(kept, error[i], 1e-5);
    }
  }
}

TEST(Ecq, IsErrorFeedbackWithoutForgetting) {
  const auto ecq = make_compressor("ecq:alpha=1,beta=1,levels=30");
  const auto feedback = make_compressor("qsgd:levels=30+ef");
  const auto state = ecq->make_state(700);
  const auto other = feedback->make_state(700);
  for (unsigned step = 0; step < 4; ++step) {
    const SliceContext context{.step = step};
    EXPECT_EQ(decode(*ecq, encode(*ecq, gaussian(700, step), context, state.get()), 700),
              decode(*feedback, encode(*feedback, gaussian(700, step), context, other.get()), 700));
    state->commit();
    other->commit();
  }
}

TEST(Ecq, RefusesWhatWouldGrowWithoutBound) {
  EXPECT_THROW(make_compressor("ecq:alpha=1,beta=1,levels=1"), Error);
  EXPECT_THROW(make_compressor("ecq+ef"), Error);
}

}  // namespace
}  // namespace tersum::test
