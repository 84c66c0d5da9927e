#include "src/tools/plan/sync_forecast.hpp"

#include <gtest/gtest.h>

#include <future>
#include <random>

#include "src/base/config.hpp"
#include "src/planner/assumed_cost.hpp"
#include "src/session/session.hpp"
#include "src/sync/plan.hpp"

namespace tersum::tools {
namespace {

/// 80 MB, and 60 ms of computing.
const std::vector<planner::TracedGradient> kSyncedModel = {
    {"body", 10'000'000, std::chrono::milliseconds(20), std::chrono::milliseconds(10)},
    {"embed", 10'000'000, std::chrono::milliseconds(20), std::chrono::milliseconds(10)}};
constexpr double kCopyMs = 80 * planner::kCopyNsPerByte;

/// Ten steps a round, without time for the outer step.
SyncPlan plan_on_gpus(std::uint64_t delay = 0, std::uint64_t fragments = 1) {
  SyncPlan plan("diloco:steps=10,offload=none");
  plan.delay = delay;
  plan.fragments = fragments;
  return plan;
}

/// On a link that takes `dense_ms` for the model, and half of that for fp16.
SyncForecast over_link(const SyncPlan& plan, double dense_ms, int start_up_ms = 0,
                       bool on_gpus = true) {
  const std::chrono::milliseconds start_up(start_up_ms);
  Config config;
  config.credit_bytes = 1 << 30;
  return forecast_sync(plan, kSyncedModel,
                       {{"none", {start_up, dense_ms / 80, 1'000'000}, 2},
                        {"fp16", {start_up, dense_ms / 160, 1'000'000}, 1}},
                       with_slice_sizes(config, 0, 2), on_gpus);
}

TEST(SyncForecast, SpreadsARoundOverItsSteps) {
  const SyncForecast forecast = over_link(plan_on_gpus(), 400, 50);
  EXPECT_NEAR(forecast.step_ms, 60 + (400 + 50) / 10.0, 0.01);
  EXPECT_DOUBLE_EQ(forecast.sent_ratio, 0.2);
}

TEST(SyncForecast, PaysAStartUpForEachFragment) {
  EXPECT_NEAR(over_link(plan_on_gpus(0, 5), 400, 50).step_ms, 60 + (400 + 5 * 50) / 10.0, 0.01);
}

TEST(SyncForecast, HidesAsMuchAsTheDelayComputes) {
  EXPECT_NEAR(over_link(plan_on_gpus(2), 400).step_ms, 60 + (400 - 120) / 10.0, 0.01);
  EXPECT_NEAR(over_link(plan_on_gpus(2, 5), 400).step_ms, 60, 0.01);
}

TEST(SyncForecast, SharesAWaitAmongTheFragmentsInFlight) {
  // Each result is due after two other fragments have started, and takes 1 s to come.
  EXPECT_NEAR(over_link(plan_on_gpus(6, 5), 0, 1000).step_ms, 1000.0 / 6, 0.01);
}

TEST(SyncForecast, IsNoFasterThanTheLink) {
  EXPECT_NEAR(over_link(plan_on_gpus(10, 5), 4000).step_ms, 400, 0.01);
}

TEST(SyncForecast, FollowsTheRulesAndTheSmallestSize) {
  SyncPlan plan("diloco:steps=10,offload=none|fp16");
  EXPECT_NEAR(over_link(plan, 400).step_ms, 60 + 20, 0.01);
  plan.rules = "emb*=none";
  EXPECT_NEAR(over_link(plan, 400, 50).step_ms, 60 + 30 + 5, 0.01);
  plan.min_bytes = 50'000'000;
  EXPECT_NEAR(over_link(plan, 400).step_ms, 60 + 40, 0.01);
}

TEST(SyncForecast, CountsTheOuterStepWhereItRuns) {
  EXPECT_NEAR(over_link(plan_on_gpus(), 0, 0, false).step_ms, 60 + 3 * kCopyMs / 10, 0.01);
  EXPECT_NEAR(over_link("diloco:steps=10,offload=outer", 0).step_ms, 60 + kCopyMs / 10, 0.01);
  EXPECT_NEAR(over_link("diloco:steps=10,offload=all", 0).step_ms, 60 + 5 * kCopyMs / 10, 0.01);
}

/// What one rank sends in a step, for each byte of `model`.
double really_sent(const Communicator& communicator, const SyncPlan& plan,
                   const std::vector<planner::TracedGradient>& model) {
  std::vector<std::vector<float>> values;
  std::vector<SyncParameter> parameters;
  double bytes = 0;
  for (const planner::TracedGradient& tensor : model) {
    parameters.push_back(
        {tensor.name, values.emplace_back(tensor.count), nullptr, {tensor.count / 256, 256}});
    bytes += 4 * static_cast<double>(tensor.count);
  }
  ModelSync sync(communicator, parameters, plan);
  std::mt19937 random(static_cast<unsigned>(communicator.rank()));
  std::normal_distribution<float> normal;
  std::uint64_t before = 0;
  for (std::uint64_t round = 0; round < 3; ++round) {
    if (round == 2) before = sync.statistics().sent_bytes;  // with a delay, the first ends late
    for (std::vector<float>& tensor : values)
      for (float& value : tensor) value += normal(random);
    for (std::uint64_t step = 0; step < plan.steps; ++step) {
      sync.before_update();
      sync.after_update();
    }
    sync.save();  // waits for what is in flight
  }
  const auto sent = static_cast<double>(sync.statistics().sent_bytes - before);
  Communicator(communicator).barrier().wait();
  return sent / bytes / static_cast<double>(plan.steps);
}

TEST(SyncForecast, HasTheBytesOfRealRounds) {
  std::vector<planner::TracedGradient> model;
  for (const char* name : {"head", "block.1", "block.0", "embed"}) {
    model.push_back({name + std::string(".weight"), 1 << 16});
    model.push_back({name + std::string(".bias"), 256});
  }
  Config config;
  config.log = "off";
  std::vector<std::string> specs{"streaming-diloco:steps=8", "muloco|twobit+ef;embed*=fp16"};
  for (const auto& preset : sync::presets()) specs.push_back("preset:" + std::string(preset.name));
  for (const std::string& spec : specs) {
    SyncPlan plan(spec);
    plan.warmup = 0;
    std::vector<std::string> compressors = compressors_of(plan, config);
    compressors.emplace_back("none");
    std::vector<planner::ExchangeCost> costs = planner::assumed_costs(config, compressors);
    for (auto& cost : costs) cost = on_network(cost, 2, {.ranks = 4, .gbit = 1});
    const double predicted =
        forecast_sync(plan, model, costs, with_slice_sizes(config, 0, 4), false).sent_ratio;

    const std::vector<Communicator> world = make_local_world(4, config);
    std::vector<std::future<double>> ranks;
    for (const Communicator& rank : world)
      ranks.push_back(
          std::async(std::launch::async, [&] { return really_sent(rank, plan, model); }));
    double sent = 0;
    for (auto& rank : ranks) sent += rank.get() / 4;
    EXPECT_NEAR(predicted / sent, 1, 0.15) << spec;
  }
}

}  // namespace
}  // namespace tersum::tools
