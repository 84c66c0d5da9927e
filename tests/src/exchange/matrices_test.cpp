// What an exchange makes of the shapes and segments of gradients under lean.
#include "src/exchange/matrices.hpp"

#include <gtest/gtest.h>

#include <cmath>
#include <map>
#include <string>

#include "src/hosts_support.hpp"
#include "src/matrix_model.hpp"
#include "tersum/tersum.h"

namespace tersum::test {
namespace {

std::uint32_t columns_of(std::vector<std::size_t> shape) {
  return columns_at(matrices_in(matrix("w", std::move(shape)), *make_compressor("lean")), 0);
}

/// Normal numbers, of which those in every 64th column of each segment are larger by `factor`.
std::vector<float> spiky(const Gradient& gradient, unsigned seed, float factor = 1000) {
  std::mt19937 random(seed);
  std::normal_distribution<float> normal;
  std::vector<float> values;
  for (const GradientSegment& segment : gradient.segments) {
    for (std::size_t i = segment.first; i < segment.first + segment.count; ++i) {
      const bool is_outlier = !segment.shape.empty() && i % segment.shape.back() % 64 == 5;
      values.push_back(normal(random) * (is_outlier ? factor : 1.0F));
    }
  }
  return values;
}

TEST(Matrices, ARowIsTheLongestRunOfLastAxesThatLeavesEnoughRows) {
  EXPECT_EQ(columns_of({48, 768}), 768U);
  EXPECT_EQ(columns_of({47, 768}), 0U);
  EXPECT_EQ(columns_of({100000}), 0U);
  EXPECT_EQ(columns_of({100000, 1}), 0U);
  EXPECT_EQ(columns_of({4096, 8}), 8U);
  EXPECT_EQ(columns_of({4096, 128256}), 128256U);
  EXPECT_EQ(columns_of({512, 256, 3, 3}), 2304U);
  EXPECT_EQ(columns_of({32, 256, 3, 3}), 0U);
  EXPECT_EQ(columns_of({2304, 512, 1, 1}), 512U);
  EXPECT_EQ(columns_of({8, 1024, 512}), 512U);
  EXPECT_EQ(columns_of({128, 768, 2048}), 2048U);
}

TEST(Matrices, ScalesAddAtMostFourPercentToFourBitsAndSixToTwo) {
  for (const auto& [spec, most] : {std::pair("lean:bits=4", 1.04), {"lean:bits=2", 1.06}}) {
    const auto method = make_compressor(spec);
    for (const std::size_t columns : {2U, 9U, 33U, 64U, 100U, 768U, 50257U}) {
      for (std::size_t rows = 40; rows < 200; ++rows) {
        const Gradient one = matrix("w", {rows, columns});
        const std::uint32_t taken = columns_at(matrices_in(one, *method), 0);
        EXPECT_TRUE(taken != 0 || rows < 48 || columns < 64) << rows << " x " << columns;
        EXPECT_LE(static_cast<double>(method->payload_room(one.count, taken)),
                  most * static_cast<double>(method->max_payload_bytes(one.count)));
      }
    }
  }
}

TEST(Matrices, ResultsAreEqualOnAllRanksWhateverTheSlices) {
  const Model model = model_with_matrices();
  for (const char* hosts : {"ab", "abcde", "aabbcc"}) {
    World world = make_hosts(hosts);
    for (const char* spec : kSpecsWithColumns) {
      ExchangeOptions options = compressing(spec);
      options.residuals_by_host = true;
      options.slice_bytes = std::size_t{1} << 24U;
      const auto expected = train(world, model, options, 2).front();
      for (const std::size_t slice_bytes : {3000U, 40000U}) {
        options.slice_bytes = slice_bytes;
        for (const auto& found : train(world, model, options, 2))
          EXPECT_TRUE(found == expected) << spec << " on " << hosts << ", " << slice_bytes;
      }
    }
  }
}

TEST(Matrices, EachSegmentOfAShardIsSparedItsOutliers) {
  Model model{
      flat("shard",
           {{"bias", 77}, {"up", 25600, {100, 256}}, {"head", 40000, {999, 192}, 192 * 64 * 3}})};
  for (const bool has_owner : {false, true}) {
    if (has_owner) model[0].owner = 0;
    World world = make_hosts("abc");
    ExchangeOptions options = compressing("preset:lean");
    options.relay_sums = true;
    each_rank(3, [&](int rank) {
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
      const std::vector<float> sent = spiky(model[0], 1), even = spiky(model[0], 1, 1);
      std::vector<float> result = sent;
      exchange.submit("shard", result).wait();
      double noise = 0;
      for (std::size_t i = 0; i < sent.size(); ++i)
        noise += sent[i] == even[i] ? std::pow(result[i] - sent[i], 2) : 0;
      EXPECT_LT(noise / static_cast<double>(sent.size()), 0.05);  // Without scales it is over 20.
    });
  }
}

// Rows differ in size as much as columns do, so no block may reach from one into the next.
TEST(Matrices, TheBlocksOfAPieceBeginWhereThoseOfItsParameterDo) {
  const auto found =
      matrices_in(flat("piece", {{"head", 50000, {999, 128}, 1000}}), *make_compressor("lean"));
  ASSERT_EQ(found.size(), 1U);
  EXPECT_EQ(found[0].offset, 24U);
  EXPECT_EQ(found[0].count, 50000U - 24);
}

TEST(Matrices, RanksShareTheSumsEvenlyAlthoughEachSliceHasFewerTilesThanRanks) {
  const Model model{matrix("w", {64 * 200, 64})};
  World world = make_hosts("abcde");
  ExchangeOptions options = compressing("preset:lean");
  options.slice_bytes = 2 * 64 * 64 * sizeof(float);
  std::vector<double> sent(world.size());
  each_rank(5, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, options);
    Tensors tensors = gradients_of(model, rank, 0);
    run_step(exchange, {0}, tensors);
    sent[r] = static_cast<double>(exchange.statistics().sent_bytes);
  });
  EXPECT_LT(std::ranges::max(sent), 1.1 * std::ranges::min(sent));
}

TEST(Matrices, SegmentsThatDoNotAddUpAreRefused) {
  World world = make_hosts("a");
  Model model{flat("shard", {{"a", 10}, {"b", 20}})};
  model[0].count = 31;
  const Status status = thrown_by([&] { GradientExchange(world[0], model, compressing("lean")); });
  EXPECT_TRUE(status.message().contains("has 31 elements, but its segments have 30"))
      << status.message();
}

TEST(Noise, NamesEachSegmentAndIsLargeWhereSmallElementsDrown) {
  // Too few rows for scales leave the outliers' noise with their neighbours.
  const Model model{
      flat("shard", {{"scaled", 25600, {100, 256}}, {"harmed", 10240, {40, 256}}, {"even", 10240}}),
      gradient("unused", 5000)};
  World world = make_hosts("a");
  GradientExchange exchange(world[0], model, compressing("preset:lean"));
  for (unsigned step = 0; step < 2; ++step) {
    std::vector<float> values = spiky(model[0], step), zeros(5000);
    exchange.submit("shard", values);
    exchange.submit("unused", zeros);
    exchange.commit();
  }
  const tersum_noise_t* entries = nullptr;
  std::size_t count = 0;
  ASSERT_EQ(tersum_get_noise(&entries, &count), TERSUM_OK);
  std::map<std::string, double> noise;
  for (const tersum_noise_t& one : std::span(entries, count)) noise[one.name] = one.ratio;
  EXPECT_NEAR(noise["even"], 0.1, 0.02);
  EXPECT_NEAR(noise["scaled"], 0.1, 0.03);
  EXPECT_GT(noise["harmed"], 1);
  EXPECT_FALSE(noise.contains("unused"));
}

}  // namespace
}  // namespace tersum::test
