// The kernels of +hadamard, thc and countsketch on every instruction set, against plain loops.
#include "compressors/kernels/rotation.hpp"

#include <gtest/gtest.h>
#include <hwy/highway.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <random>
#include <utility>
#include <vector>

#include "compressors/kernels/sketch.hpp"
#include "compressors/rounds/thc.hpp"
#include "compressors/wire/hash.hpp"

namespace tersum::compressors {
namespace {

class RotationKernels : public testing::TestWithParam<std::int64_t> {
 protected:
  void SetUp() override { choose(GetParam()); }
  void TearDown() override { choose(0); }

  static void choose(std::int64_t target) {
    hwy::SetSupportedTargetsForTest(target);
    hwy::GetChosenTarget().Update(hwy::SupportedTargets());
  }
  static std::vector<float> normal(std::size_t count) {
    std::mt19937 random(count);
    std::vector<float> values(count);
    for (float& value : values) value = std::normal_distribution<float>()(random);
    return values;
  }
  static bool have_equal_bits(std::span<const float> a, std::span<const float> b) {
    return std::ranges::equal(std::as_bytes(a), std::as_bytes(b));
  }
  static void transform(std::span<float> all) {
    while (!all.empty()) {
      const auto x = all.first(std::min<std::size_t>(4096, std::bit_floor(all.size())));
      for (std::size_t half = 1; half < x.size(); half *= 2)
        for (std::size_t i = 0; i < x.size(); ++i)
          if ((i & half) == 0) x[i + half] = std::exchange(x[i], x[i] + x[i + half]) - x[i + half];
      for (float& value : x) value *= 1 / std::sqrt(static_cast<float>(x.size()));
      all = all.subspan(x.size());
    }
  }
};

TEST_P(RotationKernels, RotateAsPlainButterfliesDo) {
  const kernels::Rotation rotation{draw_stream({.seed = 5}, Purpose::Rotation), 3};
  const std::vector<float> x = normal(3 * 4096 - 1);  // It has a piece of each size.
  std::vector<std::uint16_t> draws(x.size());
  draw_16(rotation.signs, rotation.first_draw, draws);
  const auto flip = [&](std::vector<float>& values) {
    for (std::size_t i = 0; i < x.size(); ++i) values[i] *= draws[i] % 2 == 1 ? -1.0f : 1.0f;
  };
  std::vector<float> expected = x, found(x.size());
  flip(expected);
  transform(expected);
  kernels::rotate(rotation, x, found.data());
  EXPECT_TRUE(have_equal_bits(found, expected));
  transform(expected);
  flip(expected);
  kernels::rotate_back(rotation, found);
  EXPECT_TRUE(have_equal_bits(found, expected));
}

TEST_P(RotationKernels, RoundToPointsAsThcSays) {
  constexpr double kLimit = 1.75;
  std::vector<float> x = normal(5003), values(x.size());
  x[0] = 0, x[1] = kLimit, x[2] = -kLimit;
  std::vector<std::uint16_t> draws(x.size());
  draw_16(draw_stream({}, Purpose::Rounding), 0, draws);
  std::vector<std::int8_t> codes(x.size());
  std::vector<std::int32_t> chosen(x.size());
  kernels::round_to_points(x, kLimit, thc::kPoints, draws.data(), codes.data(), chosen.data());
  kernels::values_of_points(chosen, kLimit, thc::kSteps, 3, values.data());
  for (std::size_t i = 0; i < x.size(); ++i) {
    const double place = std::clamp((x[i] / kLimit + 1) * 15, 0.0, 30.0);
    std::size_t code = 14;
    while (thc::kPoints[code] > place) --code;
    const double from = thc::kPoints[code], to = thc::kPoints[code + 1];
    if ((draws[i] + 0.5) / 65536 < (place - from) / (to - from)) ++code;
    ASSERT_EQ(codes[i], code) << i;
    ASSERT_EQ(chosen[i], thc::kPoints[code]) << i;
    ASSERT_EQ(values[i], static_cast<float>(kLimit * (2.0 * chosen[i] / 30 - 3))) << i;
  }
}

TEST_P(RotationKernels, HashAndTakeMediansAsCountsketchSays) {
  const std::uint32_t keys[] = {0x9e3779b9, 77};
  kernels::SketchPlaces places{};
  kernels::find_places(keys, 1'000'003, 512, places);
  for (std::uint32_t i = 0; i < kernels::kSketchRun; ++i) {
    const std::uint32_t hash = mix_bits((512 + i) ^ keys[0]);
    ASSERT_EQ(places.columns[i], std::uint64_t{hash} * 1'000'003 >> 32);
    ASSERT_EQ(places.signs[i], mix_bits(hash ^ keys[1]) % 2 == 1 ? -1 : 1);
  }
  for (std::size_t count = 1; count <= 9; count += 2) {
    std::vector<float> x = normal(count * kernels::kSketchRun);
    const float nan = std::numeric_limits<float>::quiet_NaN(), odd[] = {nan, -nan, 0.0f, -0.0f};
    for (std::size_t i = 0; i < x.size(); i += 3) x[i] = odd[i % 4];
    std::vector<kernels::SketchValues> rows(count);
    for (std::size_t i = 0; i < x.size(); ++i) rows[i % count][i / count] = x[i];
    kernels::sort_rows(rows.data(), count);
    for (std::size_t i = 0; i < kernels::kSketchRun; ++i) {
      const auto own = std::span(x).subspan(i * count, count);
      std::ranges::sort(own, {}, [](float value) {
        const auto bits = std::bit_cast<std::int32_t>(value);
        return bits < 0 ? bits ^ 0x7fffffff : bits;
      });
      ASSERT_TRUE(have_equal_bits({&rows[count / 2][i], 1}, own.subspan(count / 2, 1)));
    }
  }
}

INSTANTIATE_TEST_SUITE_P(OnTarget, RotationKernels,
                         testing::ValuesIn(hwy::SupportedAndGeneratedTargets()),
                         [](const testing::TestParamInfo<std::int64_t>& target) {
                           return std::string(hwy::TargetName(target.param));
                         });

}  // namespace
}  // namespace tersum::compressors
