// terngrad and signsgd: codes of all ranks against their mathematics.
#include <gtest/gtest.h>

#include <cmath>

#include "compressors/wire/philox.hpp"
#include "conformance/compressors_support.hpp"
#include "conformance/rounds_together.hpp"

namespace tersum::test {
namespace {

TEST(TernGrad, GoldenRounds) {
  // Elements of full magnitude are sent for sure, zeros never: no draw matters.
  RanksTogether ranks(make_compressor("terngrad:clip=0"), 2, {12});
  const Floats a = {2, 0, -2, 0, 0, 0, 0, 0, 2, 2, 0, 0};
  const Floats b = {2, -2, 0, 0, 0, 0, 0, 0, -2, 2, 0, 0};
  const auto sums = ranks.step({a, b}, {});
  EXPECT_EQ(sums[0], (Floats{4, -2, -2, 0, 0, 0, 0, 0, 0, 4, 0, 0}));
  EXPECT_EQ(sums[1], sums[0]);
  const auto& records = ranks.records();
  ASSERT_EQ(records.size(), 3u);
  EXPECT_EQ(records[0][0].bytes, bytes({0, 0, 0, 0x40}));  // 2.0f
  // Rank 0 owns elements 0 to 7, rank 1 the others. Codes: 1 is 01, -1 is 11.
  EXPECT_EQ(records[1][0].bytes, bytes({0b00000101}));
  EXPECT_EQ(records[1][1].bytes, bytes({0b00001101, 0}));
  // Sums plus 2, in 3 bits each: 4 1 1 2 2 2 2 2, and 2 4 2 2.
  EXPECT_EQ(records[2][0].bytes, bytes({0b01001100, 0b00100100, 0b01001001}));
  EXPECT_EQ(records[2][1].bytes, bytes({0b10100010, 0b00000100}));
}

TEST(TernGrad, SumsWhatEachRankDraws) {
  constexpr std::size_t kCount = 2500;
  for (int count = 1; count <= 5; ++count) {
    const auto inputs = gaussians(count, kCount, 1);
    float scale = 0;
    std::vector<float> limits;
    for (const Floats& input : inputs) {
      double mean = 0, squares = 0, top = 0;
      for (const float x : input) {
        mean += x / double{kCount};
        squares += double{x} * x / double{kCount};
        top = std::max(top, std::fabs(double{x}));
      }
      limits.push_back(static_cast<float>(std::min(top, 2.5 * std::sqrt(squares - mean * mean))));
      scale = std::max(scale, limits.back());
    }
    std::vector<int> codes(kCount);
    const SliceContext context{.seed = 3, .step = 4, .key = 5};
    for (int r = 0; r < count; ++r) {
      SliceContext own = context;
      own.rank = static_cast<std::uint32_t>(r);
      std::vector<std::uint16_t> draws(kCount);
      compressors::draw_16(draw_stream(own, compressors::Purpose::Rounding), 0, draws);
      for (std::size_t i = 0; i < kCount; ++i) {
        const double limit = limits[static_cast<std::size_t>(r)];
        const double g = std::clamp<double>(inputs[static_cast<std::size_t>(r)][i], -limit, limit);
        codes[i] += static_cast<int>(std::floor(g / scale + (draws[i] + 0.5) / 65536));
      }
    }
    RanksTogether ranks(make_compressor("terngrad"), count, {kCount});
    const auto sums = ranks.step(inputs, context);
    std::size_t differences = 0;  // where rounding decides
    for (std::size_t i = 0; i < kCount; ++i)
      differences += std::fabs(sums[0][i] - scale * static_cast<float>(codes[i])) > 1e-4 ? 1 : 0;
    EXPECT_LE(differences, 2u);
    for (const Floats& sum : sums) EXPECT_EQ(bits(sum), bits(sums[0]));
  }
}

TEST(TernGrad, WidensItsSumsAsTheRanksNeed) {
  for (const auto& [count, bits_of_sum] : {std::pair{1, 2}, {3, 3}, {4, 4}, {130, 9}}) {
    RanksTogether ranks(make_compressor("terngrad:clip=0"), count, {8});
    const std::vector<Floats> inputs(static_cast<std::size_t>(count), Floats(8, -3.0f));
    for (const Floats& sum : ranks.step(inputs, {}))
      EXPECT_EQ(sum, Floats(8, -3.0f * static_cast<float>(count)));
    if (count > 1) {  // rank 0 owns all, and sends them to each of the others
      EXPECT_EQ(ranks.records()[2][0].bytes.size(),
                static_cast<std::size_t>((count - 1) * bits_of_sum));
    }
  }
}

TEST(SignSgd, GoldenRounds) {
  RanksTogether ranks(make_compressor("signsgd"), 3, {10});
  const Floats a = {1, -1, 5, -5, 1, 1, 1, 1, -9, 2};
  const Floats b = {1, -1, -1, 1, 1, 1, 1, 1, 1, 2};
  const Floats c = {1, -1, -1, -1, 1, 1, 1, 1, -1, -2};
  const auto sums = ranks.step({a, b, c}, {});
  EXPECT_EQ(sums[0], (Floats{3, -3, -3, -3, 3, 3, 3, 3, -3, 3}));
  const auto& records = ranks.records();
  ASSERT_EQ(records.size(), 2u);
  // Rank 0 owns elements 0 to 7, rank 1 the other two, rank 2 none.
  EXPECT_EQ(records[0][0].bytes, bytes({0, 0b01, 0}));
  EXPECT_EQ(records[0][1].bytes, bytes({0, 0b0110, 0}));
  EXPECT_EQ(records[1][0].bytes, bytes({0, 0b1110, 0, 0b1110}));
  EXPECT_EQ(records[1][1].bytes, bytes({0, 0b01, 0, 0b01}));
  EXPECT_EQ(records[1][2].bytes, bytes({0, 0}));
}

TEST(SignSgd, TheMajorityOfMomentaDecides) {
  constexpr std::size_t kCount = 1001;
  for (const float momentum : {0.0f, 0.9f})
    for (int count = 1; count <= 5; ++count) {
      RanksTogether ranks(make_compressor(momentum == 0 ? "signsgd" : "signsgd:momentum=0.9"),
                          count, {kCount});
      std::vector<std::vector<double>> means(static_cast<std::size_t>(count),
                                             std::vector<double>(kCount));
      for (unsigned step = 0; step < 4; ++step) {
        const auto inputs = gaussians(count, kCount, step);
        const auto sums = ranks.step(inputs, {.step = step});
        ranks.commit();
        for (std::size_t i = 0; i < kCount; ++i) {
          int votes = 0;
          for (std::size_t r = 0; r < inputs.size(); ++r) {
            means[r][i] = momentum * means[r][i] + (1 - momentum) * double{inputs[r][i]};
            votes += means[r][i] < 0 ? -1 : 1;
          }
          if (votes == 0) votes = (i + step) % 2 == 0 ? 1 : -1;
          for (const Floats& sum : sums)
            ASSERT_EQ(sum[i], static_cast<float>(votes < 0 ? -count : count)) << i;
        }
      }
    }
}

TEST(SignSgd, NoiseMovesNoParametersInOneDirection) {
  constexpr std::size_t kCount = 10'000;
  for (const int count : {2, 4}) {
    RanksTogether ranks(make_compressor("signsgd"), count, {kCount});
    const Floats sum = ranks.step(gaussians(count, kCount, 1), {})[0];
    double mean = 0;
    for (const float value : sum) mean += double{value} / count / kCount;
    EXPECT_NEAR(mean, 0, 0.04) << count;
  }
}

TEST(SignSgd, RanksWithoutAGradientDoNotVote) {
  RanksTogether ranks(make_compressor("signsgd"), 3, {2});
  EXPECT_EQ(ranks.step({{0, 0}, {-1, 1}, {0, 0}}, {})[2], (Floats{-3, 3}));
  EXPECT_EQ(ranks.step({{0, 0}, {0, 0}, {0, 0}}, {})[2], (Floats{0, 0}));
}

TEST(IntSgd, FirstAsItIsThenGoldenIntegers) {
  RanksTogether ranks(make_compressor("intsgd"), 2, {4});
  // Averages of norm 4: a = sqrt(4) / sqrt(2 * 2 * 16) = 1/4.
  const std::vector<Floats> first = {{4, 4, 0, 0}, {0, 0, 4, 4}};
  EXPECT_EQ(ranks.step(first, {.step = 0})[0], Floats(4, 4.0f));
  ranks.commit();
  // Whole numbers after scaling: no draw matters. 63 is the most that two ranks may send.
  const auto sums = ranks.step({{4, -8, 0, 1000}, {4, 0, 0, -12}}, {.step = 1});
  EXPECT_EQ(sums[0], (Floats{8, -8, 0, 240}));
  EXPECT_EQ(sums[1], sums[0]);
  ASSERT_EQ(ranks.records().size(), 1u);
  EXPECT_EQ(ranks.records()[0][0].bytes, bytes({1, 0xfe, 0, 63, 0}));
  EXPECT_EQ(ranks.records()[0][1].bytes, bytes({1, 0, 0, 0xfd, 0}));
}

TEST(IntSgd, FollowsTheSizeOfResultsAndIsRightOnAverage) {
  constexpr std::size_t kCount = 400;
  for (const std::string spec : {"intsgd", "intsgd:bits=32"})
    for (int count = 1; count <= 5; ++count) {
      RanksTogether ranks(make_compressor(spec), count, {kCount});
      double size = 0;
      std::vector<double> error(kCount);
      const auto inputs = gaussians(count, kCount, 1);
      constexpr unsigned kSteps = 300;
      for (unsigned step = 0; step < kSteps; ++step) {
        const auto sums = ranks.step(inputs, {.step = step});
        for (const Floats& sum : sums) ASSERT_EQ(bits(sum), bits(sums[0]));
        const double scale = std::sqrt(kCount / (2 * count * size));
        for (std::size_t i = 0; i < kCount; ++i) {
          double exact = 0;
          for (const Floats& input : inputs) exact += input[i];
          error[i] += sums[0][i] - exact;
          // Whole numbers, none further than one from what each rank has.
          if (step == 0) continue;
          ASSERT_NEAR(sums[0][i] * scale, std::nearbyint(sums[0][i] * scale), 1e-2);
          ASSERT_LE(std::fabs(sums[0][i] - exact) * scale, count * 1.01);
        }
        const double latest = squared_norm(sums[0]) / (count * count);
        size = step == 0 ? latest : 0.9 * size + 0.1 * latest;
        ranks.commit();
      }
      // Five deviations of the mean of draws of variance up to 1/4.
      const double most =
          5 * std::sqrt(count / 4.0 / kSteps) * std::sqrt(2 * count * size / kCount);
      for (const double sum : error) ASSERT_LE(std::fabs(sum / kSteps), most + 1e-3);
    }
}

TEST(IntSgd, TooManyRanksForEightBitsAreRefused) {
  RanksTogether ranks(make_compressor("intsgd"), 128, {1});
  const std::vector<Floats> inputs(128, Floats{1});
  ranks.step(inputs, {});
  ranks.commit();
  try {
    ranks.step(inputs, {});
    FAIL();
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), Code::Unsupported);
  }
}

TEST(Thc, GoldenRounds) {
  // One element: no rotation but its sign; the limit is t times the norm.
  RanksTogether ranks(make_compressor("thc"), 2, {1});
  const auto sums = ranks.step({{2.0f}, {-1.0f}}, {.seed = 1});
  const auto& records = ranks.records();
  ASSERT_EQ(records.size(), 3u);
  EXPECT_EQ(records[0][0].bytes, bytes({0, 0, 0, 0x40}));
  // 2 / (2 t) is 0.4643 of the limit: place 15 -+ 6.96, between the points 21 and 23, or 7 and 9.
  // Half of it with the other sign: place 15 +- 3.48, between 11 and 13, or 17 and 19.
  const int first = std::to_integer<int>(ranks.records()[1][1].bytes[0]);
  EXPECT_TRUE(first == 5 || first == 6 || first == 9 || first == 10) << first;
  // 60 is the largest sum of two: 6 bits.
  const int sum = std::to_integer<int>(records[2][0].bytes[0]);
  const float step = 2 * 2.15387f * 2 / 30;
  EXPECT_NEAR(std::fabs(sums[0][0]), std::fabs(static_cast<float>(sum - 30) * step), 1e-4);
}

TEST(Thc, ErrorsAreThoseOfTheBestTable) {
  // For normal elements: 0.01306 of a unit variance inside the limits (integral over the 16 points),
  // and 0.0073 from what is cut off.
  constexpr std::size_t kCount = 1 << 16;
  const Floats x = gaussian(kCount, 1);
  RanksTogether alone(make_compressor("thc"), 1, {kCount});
  const double error = squared_distance(alone.step({x}, {})[0], x) / squared_norm(x);
  EXPECT_NEAR(error, 0.0203, 0.001);
  for (int count = 2; count <= 5; ++count) {
    RanksTogether ranks(make_compressor("thc"), count, {5000});
    const auto inputs = gaussians(count, 5000, 1);
    const auto sums = ranks.step(inputs, {});
    Floats exact(5000);
    for (const Floats& input : inputs)
      for (std::size_t i = 0; i < 5000; ++i) exact[i] += input[i];
    EXPECT_LT(squared_distance(sums[0], exact), 0.03 * squared_norm(exact));
    for (const Floats& sum : sums) EXPECT_EQ(bits(sum), bits(sums[0]));
  }
}

TEST(Thc, FeedbackLosesNothing) {
  constexpr std::size_t kCount = 1500;
  RanksTogether ranks(make_compressor("thc+ef"), 3, {kCount});
  std::vector<double> balance(kCount);
  for (unsigned step = 0; step < 20; ++step) {
    const auto inputs = gaussians(3, kCount, step);
    const Floats sum = ranks.step(inputs, {.step = step})[0];
    ranks.commit();
    for (std::size_t i = 0; i < kCount; ++i) {
      for (const Floats& input : inputs) balance[i] += input[i];
      balance[i] -= sum[i];
    }
  }
  for (const auto& state : ranks.states()) {
    const Bytes saved = state->save();
    Floats rest(kCount);
    std::memcpy(rest.data(), saved.data() + 16, 4 * kCount);
    for (std::size_t i = 0; i < kCount; ++i) balance[i] -= rest[i];
  }
  for (const double left : balance) ASSERT_NEAR(left, 0, 1e-3);
}

TEST(RoundsOfCodes, WhatIsNotFiniteIsLoudOnAllRanks) {
  for (const std::string spec : {"terngrad", "signsgd", "signsgd:momentum=0.9", "intsgd", "thc"})
    for (const float bad : {kNan, -kInfinity}) {
      RanksTogether ranks(make_compressor(spec), 3, {20});
      ranks.step(std::vector<Floats>(3, Floats(20, 1)), {});
      ranks.commit();
      for (const Floats& sum : ranks.step({Floats(20, 1), Floats(20, bad), Floats(20, 2)}, {}))
        for (const float x : sum) EXPECT_FALSE(std::isfinite(x)) << spec;
    }
}

}  // namespace
}  // namespace tersum::test
