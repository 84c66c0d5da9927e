// What an exchange makes of the shapes and segments of gradients under lean.
#include "src/exchange/matrices.hpp"

#include <gtest/gtest.h>

#include <cmath>
#include <functional>
#include <map>
#include <optional>
#include <string>

#include "src/hosts_support.hpp"
#include "src/matrix_model.hpp"
#include "tersum/tersum.h"

namespace tersum::test {
namespace {

std::uint32_t columns_of(std::vector<std::size_t> shape, const char* spec = "lean") {
  return matrix_at(matrices_in(matrix("w", std::move(shape)), *make_compressor(spec)), 0).columns;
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
  EXPECT_EQ(columns_of({16, 768}), 768U);
  EXPECT_EQ(columns_of({3, 768}), 768U);
  EXPECT_EQ(columns_of({3, 768}, "lean:bits=2"), 0U);
  EXPECT_EQ(columns_of({2, 768}), 0U);
  EXPECT_EQ(columns_of({32, 32, 16}), 512U);
  EXPECT_EQ(columns_of({4, 32, 16}), 16U);
  EXPECT_EQ(columns_of({16, 64, 512}), 512U);
  EXPECT_EQ(columns_of({100000}), 0U);
  EXPECT_EQ(columns_of({100000, 1}), 0U);
  EXPECT_EQ(columns_of({4096, 8}), 8U);
  EXPECT_EQ(columns_of({4096, 128256}), 128256U);
  EXPECT_EQ(columns_of({512, 256, 3, 3}), 2304U);
  EXPECT_EQ(columns_of({32, 256, 3, 3}), 2304U);
  EXPECT_EQ(columns_of({2304, 512, 1, 1}), 512U);
  EXPECT_EQ(columns_of({8, 1024, 512}), 512U);
  EXPECT_EQ(columns_of({128, 768, 2048}), 2048U);
}

// Otherwise checkpoints would not match the slices.
TEST(Matrices, ResidualsKeepTheMatricesWithWhichTheyWereStored) {
  for (const char* spec : {"preset:small", "lean+ef21"}) {
    EXPECT_EQ(columns_of({48, 768}, spec), 768U);
    EXPECT_EQ(columns_of({47, 768}, spec), 0U);
    EXPECT_EQ(columns_of({4096, 2}, spec), 0U);
  }
}

TEST(Matrices, ScalesAddLittleToFullTilesAndAtMostAThirdOfABitToOthers) {
  for (const char* spec : {"lean:bits=4", "lean:bits=2"}) {
    const auto method = make_compressor(spec);
    for (const std::size_t columns : {2U, 9U, 33U, 64U, 100U, 768U, 50257U}) {
      for (std::size_t rows = 1; rows < 200; ++rows) {
        const std::uint32_t taken = columns_of({rows, columns}, spec);
        EXPECT_TRUE(taken != 0 || rows < 16 || columns < 64) << rows << " x " << columns;
        const std::size_t count = rows * columns;
        EXPECT_LE(8.0 * static_cast<double>(method->column_bytes(count, taken)),
                  (rows >= 48 && columns >= 64 ? 0.14 : 0.35) * static_cast<double>(count));
      }
    }
  }
}

// These are the shards of a layer of SmolLM2-135M on 64 ranks.
TEST(Matrices, LargeMatricesOfAShardPayForTheHeadersOfSmallOnes) {
  const auto method = make_compressor("lean");
  const GradientSegment key{"k", 3 * 576, {3, 576}}, up{"up", 24 * 576, {24, 576}};
  const Gradient layer = flat("layer", {key, key, up, up, {"down", 9 * 1536, {9, 1536}}});
  EXPECT_EQ(matrices_in(layer, *method).size(), 5U);
  const Gradient small = flat("small", std::vector(10, key));
  EXPECT_LE(bytes_for_scales(matrices_in(small, *method), *method), small.count / 23);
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

TEST(Matrices, RanksShareAWideMatrixEvenly) {
  const Model model{matrix("w", {16, 20000})};
  World world = make_hosts("abcde");
  const auto payload = static_cast<double>(make_compressor("lean")->payload_room(320000, 20000));
  each_rank(5, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing("lean"));
    Tensors tensors = gradients_of(model, rank, 0);
    run_step(exchange, {0}, tensors);
    EXPECT_NEAR(static_cast<double>(exchange.statistics().sent_bytes) / payload, 1.6, 0.03);
  });
}

TEST(Matrices, PanelsGiveTheAverageWhateverTheSlices) {
  for (const auto& [dtype, owner] : {std::pair(DType::Float32, std::optional<int>()),
                                     {DType::BFloat16, std::nullopt},
                                     {DType::Float32, 2}}) {
    Model model = model_with_panels(dtype);
    for (Gradient& gradient : model) gradient.owner = owner;
    World world = make_hosts("abc");
    ExchangeOptions options = compressing("none");
    options.relay_sums = true;
    const Tensors exact = train(world, model, options, 1)[2][0];
    options.compressor = "lean:bits=8";
    const Tensors found = train(world, model, options, 1)[2][0];
    for (std::size_t g = 0; g < model.size(); ++g) {
      const auto a = as_floats(dtype, exact[g]), b = as_floats(dtype, found[g]);
      double error = 0, norm = 0;
      for (std::size_t i = 0; i < a.size(); ++i) {
        error += std::pow(a[i] - b[i], 2);
        norm += std::pow(a[i], 2);
      }
      EXPECT_LT(error, 0.002 * norm) << model[g].key;
    }
    options.slice_bytes = 40000;
    EXPECT_TRUE(train(world, model, options, 1)[2][0] == found);
  }
}

// A decoded outlier can be twice as large as the outlier itself.
TEST(Matrices, AnAverageNearTheLargestNumberStaysFiniteAndASumThatOverflowsDoesNot) {
  for (const auto& [dtype, large] : {std::pair(DType::Float16, 60000.0), {DType::BFloat16, 3e38}}) {
    for (const char* hosts : {"ab", "abc", "aabb"}) {
      for (const ReduceOp op : {ReduceOp::Average, ReduceOp::Sum}) {
        if (dtype == DType::BFloat16 && op == ReduceOp::Average) continue;  // Its sum overflows.
        World world = make_hosts(hosts);
        ExchangeOptions options = compressing("preset:lean");
        options.op = op;
        each_rank(static_cast<int>(world.size()), [&](int rank) {
          GradientExchange exchange(world[static_cast<std::size_t>(rank)],
                                    {matrix("w", {6400}, dtype)}, options);
          Tensors tensors{Bytes(2 * 6400)};
          for (std::size_t i = 0; i < 6400; ++i)
            put(dtype, tensors[0].data(), i, i % 64 == 0 ? large : large / 1000, 0);
          run_step(exchange, {0}, tensors);
          const auto is_finite = [](float value) { return std::isfinite(value); };
          const auto lost =
              std::ranges::count_if(as_floats(dtype, tensors[0]), std::not_fn(is_finite));
          EXPECT_TRUE(op == ReduceOp::Average ? lost == 0 : lost >= 90) << hosts << ", " << lost;
        });
      }
    }
  }
}

TEST(Matrices, SegmentsWhoseSumOverflowsAreRefused) {
  World world = make_hosts("a");
  Gradient shard = flat("shard", {{"a", 30}});
  shard.segments.resize(1 + 65536, {"b", std::size_t{1} << 48U});
  const Status status =
      thrown_by([&] { GradientExchange(world[0], {shard}, compressing("lean")); });
  EXPECT_TRUE(status.message().contains("has 30 elements, but its segments have more than"))
      << status.message();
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
  // Two rows get no scales, so the outliers add noise to their neighbours.
  const Model model{
      flat("shard", {{"scaled", 25600, {100, 256}}, {"harmed", 10240, {2, 5120}}, {"even", 10240}}),
      gradient("unused", 5000)};
  World world = make_hosts("a");
  GradientExchange exchange(world[0], model, compressing("preset:lean"));
  for (unsigned step = 0; step < 2; ++step) {
    std::vector<float> values = spiky(model[0], step, 1e5F), zeros(5000);
    exchange.submit("shard", values);
    exchange.submit("unused", zeros);
    exchange.commit();
  }
  const tersum_noise_t* entries = nullptr;
  std::size_t count = 0;
  ASSERT_EQ(tersum_get_noise(&entries, &count), TERSUM_OK);
  std::map<std::string, double> noise;
  for (const tersum_noise_t& one : std::span(entries, count)) noise[one.name] = one.ratio;
  EXPECT_NEAR(noise["even"], 0.07, 0.02);
  EXPECT_NEAR(noise["scaled"], 0.08, 0.04);
  EXPECT_GT(noise["harmed"], 1);
  EXPECT_FALSE(noise.contains("unused"));
}

}  // namespace
}  // namespace tersum::test
