// Unbiased methods have exactly the variance that their source files state; grids are met again;
// and no method is another one by a second name.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <map>

#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

constexpr std::size_t kCount = 1024;

double norm(std::span<const float> x) {
  return std::sqrt(squared_norm(x));
}
using Norm = std::function<double(std::span<const float>)>;
using Variance = std::function<double(const Floats&)>;

/// (N / s)^2 f (1 - f), f the fraction of x / N s, for blocks with norm N.
Variance levels(std::size_t block, double count, const Norm& size) {
  return [=](const Floats& x) {
    double total = 0;
    for (std::size_t i = 0; i < x.size(); ++i) {
      const double level = size(std::span(x).subspan(i / block * block, block)) / count;
      const double part = std::fabs(x[i]) / level;
      total += level * level * (part - std::floor(part)) * (std::ceil(part) - part);
    }
    return total;
  };
}

/// (b - |x|) (|x| - a) with the powers of two a and b around |x| / N; 0 below the smallest one.
Variance powers(std::size_t block, double smallest, const Norm& size) {
  return [=](const Floats& x) {
    double total = 0;
    for (std::size_t i = 0; i < x.size(); ++i) {
      const double unit = size(std::span(x).subspan(i / block * block, block));
      const double part = std::fabs(x[i]) / unit;
      const double below = part < smallest ? 0 : std::exp2(std::floor(std::log2(part)));
      const double above = part < smallest ? smallest : 2 * below;
      total += unit * unit * (above - part) * (part - below);
    }
    return total;
  };
}

/// Elements are sent with probability p as x / p.
Variance chosen(const std::function<double(const Floats&, double)>& probability) {
  return [=](const Floats& x) {
    double total = 0;
    for (const float value : x) {
      const double p = probability(x, std::fabs(static_cast<double>(value)));
      total += static_cast<double>(value) * value * (1 / p - 1);
    }
    return total;
  };
}

/// min(1, |x| / t) with t such that these add up to k.
double wangni(const Floats& x, double magnitude, double k) {
  double low = 0, high = 1e6;
  for (int round = 0; round < 100; ++round) {
    const double t = (low + high) / 2;
    double sum = 0;
    for (const float value : x) sum += std::min(1.0, std::fabs(static_cast<double>(value)) / t);
    (sum > k ? low : high) = t;
  }
  return std::min(1.0, magnitude / low);
}

TEST(CompressorVariance, IsWhatTheDocumentationSays) {
  const std::map<std::string, Variance> cases = {
      {"qint:bits=4,rounding=stochastic", levels(512, 7, largest)},
      {"qsgd", levels(256, 16, norm)},
      {"qsgd:levels=4,norm=max,block=64", levels(64, 4, largest)},
      {"nuqsgd", powers(512, 0x1p-6, norm)},
      {"nuqsgd:bits=3,block=64", powers(64, 0x1p-2, norm)},
      {"natural", powers(kCount, 0x1p-126, [](auto) { return 1.0; })},
      {"randomk:ratio=0.25,scale=unbiased", chosen([](auto&, double) { return 0.25; })},
      {"randomblock:ratio=0.25,scale=unbiased", chosen([](auto&, double) { return 0.25; })},
      {"wangni:k=100", chosen([](const Floats& x, double m) { return wangni(x, m, 100); })},
  };
  Floats x = gaussian(kCount, 6);
  for (std::size_t i = 0; i < kCount; i += 100) x[i] *= 20;
  for (const auto& [spec, variance] : cases) {
    const auto compressor = make_compressor(spec);
    constexpr std::uint64_t kTrials = 1500;
    double error = 0;
    for (std::uint64_t step = 0; step < kTrials; ++step) {
      error += squared_distance(round_trip(*compressor, x, {.step = step}), x);
    }
    const double expected = variance(x);
    EXPECT_NEAR(error / static_cast<double>(kTrials) / expected, 1, 0.05) << spec;
  }
}

TEST(CompressorGrids, EncodingADecodedPayloadChangesNothing) {
  for (const char* spec : {"none", "fp16", "bf16", "topk:ratio=0.1", "qint", "qint:bits=8", "fp8",
                           "fp8:format=e5m2", "mxfp8", "mxfp8:format=e5m2", "mxfp4", "3lc"}) {
    const auto compressor = make_compressor(spec);
    const Bytes once = encode(*compressor, gaussian(3000, 6));
    EXPECT_EQ(encode(*compressor, decode(*compressor, once, 3000)), once) << spec;
  }
}

// In the second step, when those that remember something differ, too. Methods with rounds are out:
// what they do differently takes several ranks.
TEST(CompressorRegistry, NoMethodIsAnother) {
  std::map<std::vector<std::uint32_t>, std::string> seen;
  for (const CompressorEntry& entry : compressor_entries()) {
    const auto compressor = make_compressor(entry.name);
    if (compressor->traits().aggregation == Aggregation::Rounds) continue;
    const auto state = compressor->make_state(5000);
    Bytes payload;
    for (const unsigned step : {1u, 2u}) {
      payload = encode(*compressor, gaussian(5000, step), {}, state.get());
      if (state) state->commit();
    }
    const auto [other, is_new] = seen.emplace(bits(decode(*compressor, payload, 5000)), entry.name);
    EXPECT_TRUE(is_new) << entry.name << " decodes to what " << other->second << " does";
  }
}

}  // namespace
}  // namespace tersum::test
