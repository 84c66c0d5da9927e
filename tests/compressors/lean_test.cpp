#include <gtest/gtest.h>
#include <hwy/highway.h>

#include <array>
#include <bit>
#include <cmath>
#include <limits>
#include <numbers>

#include "compressors/wire/lean_format.hpp"
#include "compressors/wire/payload.hpp"
#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

namespace lean = compressors::lean;

constexpr std::array kLeanSpecs{"lean:bits=8", "lean:bits=4", "lean:bits=3", "lean:bits=2",
                                "lean:bits=1"};

/// What the 16 bits of metadata of a block with `bits` bits say.
struct BlockCode {
  double knee, step;  // of y = asinh(x / knee)
  bool has_zeros;

  BlockCode(const Bytes& payload, const lean::Layout& layout, std::size_t block) {
    const std::uint32_t stored =
        compressors::load<std::uint16_t>(&payload[16 + layout.metadata_at()], block);
    const double range = (1 + stored % 4 / 4.0) * (1 << stored % 16 / 4) * std::numbers::ln2;
    knee = 2 * static_cast<double>(std::bit_cast<float>((stored & 0x7ff0U) << 16));
    has_zeros = stored >> 15 == 0;
    step = 2 * range / ((1 << layout.bits) - (has_zeros ? 2 : 1));
  }

  double mean_cosh() const { return std::sinh(step / 2) / (step / 2); }
  double variance(double x) const {
    const double mean_cosh_twice = std::sinh(step) / step, squared = mean_cosh() * mean_cosh();
    return x * x * (mean_cosh_twice / squared - 1) +
           knee * knee * (mean_cosh_twice - 1) / (2 * squared);
  }
};

// The header, the codes, the metadata and the seed. Code 0 stands for a zero.
TEST(Lean, GoldenPayload) {
  const auto compressor = make_compressor("preset:lean");
  const Bytes payload =
      encode(*compressor, Floats{15, -3, 0, 7}, {.seed = 1, .step = 2, .key = 3, .rank = 4});
  // clang-format off
  EXPECT_EQ(payload, bytes({33, 0, 4, 4, 42, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0,
      15, 6, 0, 12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
      0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
      0x35, 0x40,
      0x6c, 0xd3, 0x22, 0xb2, 0x7c, 0xfd, 0x17, 0xd3}));
  // clang-format on
  EXPECT_NEAR(decode(*compressor, payload, 4)[0], 15, 2.5);
  EXPECT_EQ(compressor->max_payload_bytes(6400), 16U + 3200 + 200 + 8);
  EXPECT_EQ(compressor->make_state(6400), nullptr);
}

// The header, the planes, the step and the seed. The last plane begins with the run of zeros from
// place 2 to place 3, which is 2 + 3 * 64 = 0x0c2 in 12 bits.
TEST(Lean, GoldenPayloadsOfNarrowWidths) {
  const Floats x{15, -3, 0, 7};
  const SliceContext context{.seed = 1, .step = 2, .key = 3, .rank = 4};
  // clang-format off
  EXPECT_EQ(encode(*make_compressor("lean:bits=2"), x, context), bytes({
      0x21, 0x00, 0x02, 0x02, 0x1a, 0x00, 0x00, 0x00, 0x04, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00,
      0x9f, 0x68, 0x63, 0x77, 0xf9, 0xdf, 0xfe, 0x92, 0xc2, 0x80, 0x30, 0x64, 0x01, 0x30, 0x50, 0xf1,
      0x6c, 0xbd,
      0x6c, 0xd3, 0x22, 0xb2, 0x7c, 0xfd, 0x17, 0xd3}));
  EXPECT_EQ(encode(*make_compressor("lean:bits=1"), x, context), bytes({
      0x21, 0x00, 0x02, 0x01, 0x12, 0x00, 0x00, 0x00, 0x04, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00,
      0xc2, 0x60, 0x63, 0x77, 0xf9, 0xdf, 0xfe, 0x92,
      0x92, 0xbd,
      0x6c, 0xd3, 0x22, 0xb2, 0x7c, 0xfd, 0x17, 0xd3}));
  // clang-format on
}

// From the definition, in double precision.
TEST(Lean, DecodesWhatTheDocumentationSays) {
  Floats x = gaussian(128, 1);
  x[64 + 10] = 0;
  const SliceContext context{.seed = 7, .offset = 640};
  const lean::Seed seed = lean::seed_of(context);
  const auto compressor = make_compressor("lean");
  const Bytes payload = encode(*compressor, x, context);
  const Floats found = decode(*compressor, payload, x.size());
  for (std::size_t block = 0; block < 2; ++block) {
    const BlockCode code(payload, {128, 4}, block);
    EXPECT_EQ(code.has_zeros, block == 1);
    std::uint32_t random = seed.of_block(block) ^ seed.places;
    for (unsigned i = 0; i < 64; ++i, random *= 0x93d765ddU) {
      const auto q =
          std::to_integer<unsigned>(payload[16 + 32 * block + i % 32]) >> i / 32 * 4 & 15;
      const double dither = static_cast<std::int32_t>(random) * 0x1p-32;
      const double y = (q - (code.has_zeros ? 8 : 7.5) - dither) * code.step;
      const double value =
          code.has_zeros && q == 0 ? 0 : code.knee * std::sinh(y) / code.mean_cosh();
      EXPECT_NEAR(found[64 * block + i], value, 2e-5) << i;
      if (x[64 * block + i] == 0) continue;
      EXPECT_NEAR(y, std::asinh(x[64 * block + i] / code.knee), 0.501 * code.step) << i;
    }
  }
}

TEST(Lean, EveryInstructionSetGivesTheSameBits) {
  const auto use = [](std::int64_t target) {
    hwy::SetSupportedTargetsForTest(target);
    hwy::GetChosenTarget().Update(hwy::SupportedTargets());
  };
  for (const char* spec : kLeanSpecs) {
    const auto compressor = make_compressor(spec);
    for (const std::string& kind : input_kinds()) {
      Floats x = make_input(kind, 1500, 1);
      for (const std::size_t zero : {70U, 130U, 140U}) x[zero] = 0;
      const Bytes payload = encode(*compressor, x);
      const auto decoded = bits(decode(*compressor, payload, x.size()));
      for (const std::int64_t target : hwy::SupportedAndGeneratedTargets()) {
        use(target);
        EXPECT_TRUE(encode(*compressor, x) == payload) << spec << kind << hwy::TargetName(target);
        EXPECT_TRUE(bits(decode(*compressor, payload, x.size())) == decoded)
            << spec << kind << hwy::TargetName(target);
      }
      use(0);
    }
  }
}

// Also the small neighbours of an outlier, and those of a zero; in a whole block and a short one.
TEST(Lean, EachElementIsRightOnAverageWithTheStatedVariance) {
  constexpr std::uint64_t kTrials = 20000;
  Floats x = gaussian(150, 2);
  x[5] = 100;
  x[70] = 0;
  for (const int bits : {3, 4, 8}) {
    const auto compressor = make_compressor("lean:bits=" + std::to_string(bits));
    std::vector<double> errors(x.size()), squares(x.size()), stated(x.size());
    for (std::uint64_t step = 0; step < kTrials; ++step) {
      const Bytes payload = encode(*compressor, x, {.step = step});
      const Floats found = decode(*compressor, payload, x.size());
      for (std::size_t i = 0; i < x.size(); ++i) {
        const double error = found[i] - x[i];
        errors[i] += error;
        squares[i] += error * error;
        stated[i] += x[i] == 0 ? 0 : BlockCode(payload, {x.size(), bits}, i / 64).variance(x[i]);
      }
    }
    for (std::size_t i = 0; i < x.size(); ++i) {
      EXPECT_LE(std::abs(errors[i]), 4.5 * std::sqrt(stated[i])) << i;
      EXPECT_NEAR(squares[i], stated[i], 0.06 * stated[i]) << i;
    }
  }
}

TEST(Lean, LosesItsStatedShareOfNormalNumbersOfAnySize) {
  for (const float size : {1e-35F, 1e-8F, 1.0F, 1e20F, 1e37F}) {
    const Floats x = gaussian(64000, 1, size);
    const auto lost = [&](const char* spec) {
      return squared_distance(round_trip(*make_compressor(spec), x), x) / squared_norm(x);
    };
    EXPECT_NEAR(lost("lean"), 0.0092, 0.0005) << size;
    EXPECT_NEAR(lost("lean:bits=3"), 0.042, 0.002) << size;
    EXPECT_NEAR(lost("lean:bits=2"), 0.128, 0.005) << size;
    EXPECT_NEAR(lost("lean:bits=1"), 0.565, 0.02) << size;
  }
}

/// The blocks on which a rotation by Hadamard transforms alone is biased, and some with zeros.
Floats hard_blocks() {
  Floats x = gaussian(8 * 64 + 20, 3);
  for (std::size_t i = 0; i < std::size_t{3} * 64; ++i) x[i] *= 1e-3F;
  x[5] = x[64 + 5] = x[64 + 9] = x[128 + 5] = 1;
  x[128 + 37] = 0.3F;
  for (std::size_t i = 0; i < 64; ++i) {
    x[192 + i] = 1 + 1e-3F * x[192 + i];
    if (i < 20 || i > 50) x[256 + i] = 0;
    if (i % 5 == 0) x[320 + i] = 0;
  }
  x[384 + 63] = x[512 + 3] = 0;
  return x;
}

// Without bias, the squared error of a mean is that of one draw divided by the number of draws.
TEST(Lean, NarrowWidthsShowNoBiasBesideOutliersOrZeros) {
  constexpr std::uint64_t kTrials = 20000;
  const Floats x = hard_blocks();
  for (const char* spec : {"lean:bits=2", "lean:bits=1"}) {
    const auto compressor = make_compressor(spec);
    std::vector<double> errors(x.size()), squares(x.size());
    for (std::uint64_t step = 0; step < kTrials; ++step) {
      const Floats found = round_trip(*compressor, x, {.step = step});
      for (std::size_t i = 0; i < x.size(); ++i) {
        const double error = found[i] - x[i];
        errors[i] += error;
        squares[i] += error * error;
      }
    }
    for (std::size_t i = 0; i < x.size(); ++i) {
      EXPECT_LE(std::abs(errors[i]), 4.5 * std::sqrt(squares[i])) << spec << " " << i;
      EXPECT_EQ(squares[i] == 0, x[i] == 0) << spec << " " << i;
    }
  }
}

// The rows of a weight's gradient are often nearly proportional.
TEST(Lean, EqualBlocksOfNarrowWidthsGetIndependentNoise) {
  constexpr std::size_t kRows = 1000;
  const Floats row = gaussian(64, 1);
  Floats x, mean(64);
  for (std::size_t r = 0; r < kRows; ++r) x.insert(x.end(), row.begin(), row.end());
  const Floats found = round_trip(*make_compressor("lean:bits=1"), x);
  for (std::size_t i = 0; i < x.size(); ++i) mean[i % 64] += found[i] / kRows;
  EXPECT_LT(squared_distance(mean, row) / squared_norm(row), 0.01);
}

// The dithers of a block come from one random number.
TEST(Lean, TheErrorsOfEqualNeighboursAreUncorrelated) {
  constexpr std::size_t kBlocks = 40000;
  const Floats found = round_trip(*make_compressor("lean"), Floats(64 * kBlocks, 1));
  const auto covariance = [&](std::size_t distance) {
    double sum = 0;
    for (std::size_t b = 0; b < kBlocks; ++b)
      sum += (found[64 * b] - 1) * (found[64 * b + distance] - 1);
    return sum;
  };
  for (std::size_t distance = 1; distance < 64; ++distance)
    EXPECT_LT(std::abs(covariance(distance)), 0.025 * covariance(0)) << distance;
}

TEST(Lean, ARunOfZerosAnywhereInABlockStaysAndTakesNothingElse) {
  for (const char* spec : {"lean:bits=2", "lean:bits=1"}) {
    Floats x = gaussian(std::size_t{64} * 64 * 63, 1);
    for (std::size_t block = 0; block < x.size() / 64; ++block)
      for (std::size_t i = 0; i <= block / 64; ++i) x[64 * block + (block + i) % 64] = 0;
    const Floats found = round_trip(*make_compressor(spec), x);
    for (std::size_t i = 0; i < x.size(); ++i) ASSERT_EQ(found[i] == 0, x[i] == 0) << spec << i;
  }
}

// Else an average of ranks with like gradients would be as noisy as one of them.
TEST(Lean, TheNoiseOfRanksAveragesOut) {
  const auto compressor = make_compressor("lean");
  const Floats x = gaussian(64000, 1);
  Floats mean(x.size());
  for (std::uint32_t rank = 0; rank < 16; ++rank)
    compressor->decompress_add(encode(*compressor, x, {.rank = rank}), {}, 1.0F / 16, mean);
  EXPECT_NEAR(squared_distance(mean, x) / squared_norm(x), 0.0092 / 16, 0.0001);
}

TEST(Lean, RowsThatNoRankUsedStayZeroThroughBothEncodings) {
  constexpr std::size_t kRows = 40;
  for (const char* spec : kLeanSpecs) {
    const auto compressor = make_compressor(spec);
    for (const std::size_t width : {1U, 10U, 64U, 100U}) {
      Floats sum(kRows * width);
      for (std::uint32_t rank = 0; rank < 2; ++rank) {
        Floats x = gaussian(sum.size(), rank);
        for (std::size_t i = 0; i < x.size(); ++i)
          if (i / width % 5 != 2 * std::size_t{rank}) x[i] = i % 2 == 0 ? 0.0F : -0.0F;
        compressor->decompress_add(encode(*compressor, x, {.rank = rank}), {}, 1, sum);
      }
      const auto reducer = compressor->reducer() ? compressor->reducer() : compressor;
      const Floats result = round_trip(*reducer, sum, {.rank = kReducerRank});
      // With 1 bit, a block whose zeros are scattered sends only half of its elements.
      const bool drops = compressor->spec() == "lean:bits=1" && width < 64;
      for (std::size_t i = 0; i < result.size(); ++i) {
        const bool is_used = i / width % 5 == 0 || i / width % 5 == 2;
        ASSERT_TRUE((result[i] != 0) == is_used || (is_used && drops)) << spec << width << " " << i;
      }
    }
  }
}

TEST(Lean, WhatIsNotFiniteSpoilsItsBlockAndNoOther) {
  for (const float odd : {kInfinity, -kInfinity, kNan}) {
    for (std::size_t place = 64; place < 128; ++place) {
      Floats x = place % 2 == 0 ? gaussian(150, 1) : Floats(150);
      x[place] = odd;
      for (const char* spec : kLeanSpecs) {
        const Floats found = round_trip(*make_compressor(spec), x);
        for (std::size_t i = 0; i < x.size(); ++i)
          ASSERT_EQ(std::isnan(found[i]), i / 64 == 1) << spec << place;
      }
    }
  }
}

TEST(Lean, TheLargestNumbersStayFinite) {
  constexpr float kMost = std::numeric_limits<float>::max();
  for (const char* spec : kLeanSpecs) {
    for (std::uint64_t step = 0; step < 50; ++step) {
      Floats x(128, step % 2 == 0 ? kMost : -kMost);
      x[100] = 0;
      const Floats found = round_trip(*make_compressor(spec), x, {.step = step});
      EXPECT_TRUE(std::ranges::all_of(found, [](float value) { return std::isfinite(value); }));
      EXPECT_LT(squared_distance(found, x),
                (spec == kLeanSpecs.back() ? 0.9 : 0.5) * squared_norm(x));
    }
  }
}

TEST(Lean, RefusesOtherBitsAndSizesAndTakesABrokenKneeForNaN) {
  const auto compressor = make_compressor("lean");
  Bytes payload = encode(*compressor, gaussian(64, 1));
  EXPECT_THROW(decode(*make_compressor("lean:bits=3"), payload, 64), Error);
  EXPECT_THROW(decode(*compressor, std::span(payload).first(payload.size() - 1), 64), Error);
  for (const char* spec : {"lean:bits=0", "lean:bits=5", "lean:bits=1+ef"})
    EXPECT_THROW(make_compressor(spec), Error) << spec;
  payload[48] = std::byte{0x80};
  payload[49] = std::byte{0xff};
  EXPECT_TRUE(std::isnan(decode(*compressor, payload, 64)[63]));
}

}  // namespace
}  // namespace tersum::test
