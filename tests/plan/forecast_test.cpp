#include "src/planner/forecast.hpp"
#include "src/planner/widths.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "src/base/config.hpp"

namespace tersum::planner {
namespace {

using std::chrono::microseconds;
using std::chrono::milliseconds;
using testing::ElementsAre;
using testing::HasSubstr;
using testing::Not;

/// Two gradients of 40 MB each, 60 ms of computing.
const std::vector<scheduler::LayerCost> kLayers = {
    {milliseconds(10), milliseconds(20), 40'000'000},
    {milliseconds(10), milliseconds(20), 40'000'000}};

ExchangeCost cost(const std::string& compressor, double ns_per_byte) {
  return {compressor, {microseconds(50), ns_per_byte, 4}, ns_per_byte};
}

Advice advice_for(const std::vector<ExchangeCost>& costs, Config config = {}) {
  config = with_slice_sizes(config, 0, 2);
  return advise(forecast(kLayers, costs, config), config);
}

TEST(Advice, IsToLeaveGradientsAloneWhereNothingWouldBeSaved) {
  const Advice advice = advice_for({cost("none", 0.01), cost("qint", 0.001)});
  EXPECT_EQ(advice.compressor, "none");
  EXPECT_THAT(advice.reason, HasSubstr("no compression, because it would save only"));
  EXPECT_THAT(advice.settings, ElementsAre());
}

TEST(Advice, IsTheFirstCompressorThatIsAboutAsFastAsTheFastest) {
  const Advice advice =
      advice_for({cost("none", 5), cost("fp16", 2.5), cost("qint", 0.05), cost("topk", 0.04)});
  EXPECT_EQ(advice.compressor, "qint");
  EXPECT_LT(advice.step_ms, 70);
  EXPECT_GT(advice.dense_ms, 400);
  EXPECT_THAT(advice.settings, testing::Contains("TERSUM_COMPRESSOR=qint"));
}

TEST(Advice, NamesOnlySettingsThatWouldChange) {
  Config config;
  config.compressor = "qint";
  const Advice advice = advice_for({cost("none", 5), cost("qint", 0.01)}, config);
  EXPECT_EQ(advice.compressor, "qint");
  EXPECT_THAT(listed(advice.settings), Not(HasSubstr("TERSUM_COMPRESSOR")));
}

TEST(Advice, TellsWhatLayersThatWaitForThemselvesWouldSave) {
  const Advice slow = advice_for({cost("none", 1)}), fast = advice_for({cost("none", 0.01)});
  EXPECT_LT(slow.by_layer_ms, kWorthIt * slow.step_ms);
  EXPECT_GT(fast.by_layer_ms, kWorthIt * fast.step_ms);
}

TEST(Advice, NamesTheCreditThatLetsUrgentDenseGradientsPassSooner) {
  // The first layer's gradient comes when the other's slices have taken all credit.
  const std::vector<scheduler::LayerCost> layers = {{milliseconds(60), milliseconds(5), 1000},
                                                    {milliseconds(1), milliseconds(1), 50'000'000}};
  const Config config = with_slice_sizes({}, 0, 2);
  const auto forecasts = forecast(layers, {cost("none", 1), cost("fp16", 1)}, config);
  EXPECT_EQ(forecasts[0].by_layer.options.scheduler.credit_bytes, 4u << 20);
  EXPECT_GE(forecasts[1].by_layer.options.scheduler.credit_bytes, 8u << 20);
  const Advice advice = advise(forecasts, config);
  EXPECT_THAT(advice.settings, ElementsAre());
  EXPECT_THAT(advice.by_layer_settings, ElementsAre("TERSUM_CREDIT_BYTES=4M"));
}

TEST(Advice, IsTheWidestLeanThatIsAsFastInAnyOrder) {
  const auto advised = [](double four_bits) {
    return advice_for({cost("none", 20), cost("lean:bits=1", four_bits * 1.25 / 4.25),
                       cost("lean:bits=2", four_bits * 2.25 / 4.25), cost("preset:lean", four_bits)})
        .compressor;
  };
  EXPECT_EQ(advised(0.001), "preset:lean");
  EXPECT_EQ(advised(10), "lean:bits=1");
}

TEST(Widths, OnlyLeanWithoutStateHasWiderOnes) {
  EXPECT_THAT(with_wider_widths("lean:bits=2+warmup=5"),
              ElementsAre("lean:bits=4+warmup=5", "lean:bits=3+warmup=5", "lean:bits=2+warmup=5"));
  for (const char* spec : {"preset:lean", "lean:bits=2+ef", "qint:bits=2", "none"})
    EXPECT_THAT(with_wider_widths(spec), ElementsAre(spec));
}

TEST(Widths, MoreThanTwoRanksSendTheirSumsWithOneBitMore) {
  const ExchangeCost two{"lean:bits=2", {microseconds(80), 0.2, 4}, 2.25 / 32, false};
  EXPECT_DOUBLE_EQ(on_network(two, 2, {.ranks = 2, .gbit = 1}).sent_ratio, 2.25 / 32);
  EXPECT_NEAR(on_network(two, 2, {.ranks = 8, .gbit = 1}).sent_ratio, 5.5 / 32 * 7 / 8, 1e-4);
}

TEST(Forecast, IsNeverBelowItsBound) {
  for (const Forecast& forecast :
       forecast(kLayers, {cost("none", 1), cost("fp16", 0.5), cost("slow", 3)},
                with_slice_sizes({}, 0, 2))) {
    EXPECT_GE(forecast.barrier.prediction.iteration, forecast.bound);
    EXPECT_GE(forecast.by_layer.prediction.iteration, forecast.bound);
    for (const auto& step : forecast.schedules) EXPECT_GE(step.iteration, forecast.bound);
  }
}

TEST(ExchangeCost, FollowsBytesAndRanksToAnotherNetwork) {
  // Between two ranks each sends as much as there is; between 8 ranks 7/4 of that.
  const ExchangeCost dense{"none", {microseconds(80), 0.2, 4}, 1.0, false};
  const Network network{.ranks = 8, .gbit = 10};
  ExchangeCost there = on_network(dense, 2, network);
  EXPECT_DOUBLE_EQ(there.sent_ratio, 1.75);
  EXPECT_DOUBLE_EQ(there.link.beta_ns_per_byte, 1.4);
  EXPECT_EQ(there.link.alpha, microseconds(80));

  // What gathers payloads sends 7 times its own, and never more than sums are.
  ExchangeCost sparse{"topk", {microseconds(80), 0.2, 4}, 0.02, true};
  EXPECT_DOUBLE_EQ(on_network(sparse, 2, network).sent_ratio, 0.14);
  sparse.sent_ratio = 0.5;
  EXPECT_DOUBLE_EQ(on_network(sparse, 2, network).sent_ratio, 1.75);

  // A fast network leaves the time for computing, but for GPUs.
  EXPECT_DOUBLE_EQ(on_network(dense, 2, {.ranks = 8, .gbit = 1000}).link.beta_ns_per_byte, 0.2);
  EXPECT_DOUBLE_EQ(
      on_network(dense, 2, {.ranks = 8, .gbit = 1000, .on_gpus = true}).link.beta_ns_per_byte,
      0.014);
  there = on_network(dense, 2, {.ranks = 8, .gbit = 10, .start_up = milliseconds(1)});
  EXPECT_EQ(there.link.alpha, milliseconds(1));
  EXPECT_EQ(there.link.overlap, 50);
}

TEST(ExchangeCost, IsMeasuredWithTheBytesThatCompressorsSave) {
  Config config;
  config.log = "off";
  const auto costs = measure_here(config, {"none", "qint:bits=4"});
  ASSERT_EQ(costs.size(), 2u);
  EXPECT_NEAR(costs[0].sent_ratio, 1.0, 0.01);
  EXPECT_NEAR(costs[1].sent_ratio, 0.127, 0.01);
  for (const ExchangeCost& measured : costs) {
    EXPECT_GT(measured.link.alpha.count(), 0);
    EXPECT_GE(measured.link.overlap, 1);
  }
}

TEST(Advice, QuotesWhatAShellWouldTakeApart) {
  EXPECT_EQ(listed({"A=topk:ratio=0.01+ef", "B=topk|qint", "C=it's"}),
            " A=topk:ratio=0.01+ef B='topk|qint' C='it'\\''s'");
}

}  // namespace
}  // namespace tersum::planner
