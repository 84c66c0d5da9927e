#include "scheduler/schedules.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <limits>
#include <random>
#include <string>
#include <vector>

#include "scheduler/fusion.hpp"
#include "scheduler/tuning.hpp"
#include "tersum/error.hpp"
#include "layers.hpp"

namespace tersum::scheduler {
namespace {

using std::chrono::milliseconds;
using std::chrono::nanoseconds;
using ::testing::ElementsAre;
using testing::kMegabyte;
using testing::kTwoLayers;
using testing::layer;
using testing::Layers;

/// Six gradients, layers without parameters between them.
Layers random_layers(std::mt19937_64& random, std::size_t gradients) {
  const auto pick = [&](std::int64_t low, std::int64_t high) {
    return std::uniform_int_distribution<std::int64_t>(low, high)(random);
  };
  Layers layers;
  for (std::size_t i = 0; i < gradients; ++i) {
    layers.push_back({nanoseconds(pick(0, 4000)), nanoseconds(pick(0, 8000)),
                      static_cast<std::size_t>(pick(1, 10000))});
    if (pick(0, 3) == 0) layers.push_back({nanoseconds(pick(0, 99)), nanoseconds(pick(0, 99)), 0});
  }
  return layers;
}

/// When the last of the buckets has been exchanged, one after the other.
Time end_of(const Layers& layers, const Fusion& buckets, const LinkCost& link) {
  const std::vector<Time> ready = ready_times(layers);
  std::size_t next = layers.size();
  Time now{0};
  for (std::size_t left : buckets) {
    double bytes = 0;
    for (; left > 0; left -= layers[next].bytes > 0 ? 1 : 0) {
      --next;
      bytes += static_cast<double>(layers[next].bytes);
      if (layers[next].bytes > 0) now = std::max(now, ready[next]);
    }
    now += link.alpha + nanoseconds(static_cast<Time::rep>(link.beta_ns_per_byte * bytes));
  }
  return now;
}

const Schedule& named(const std::vector<Schedule>& schedules, std::string_view name) {
  return *std::ranges::find(schedules, name, &Schedule::name);
}

Time step_of(const Layers& layers, const LinkCost& link, std::string_view name) {
  return simulate(layers, named(known_schedules(layers, link), name).options).iteration;
}

TEST(Fusion, BySizeEndsABucketWhenItIsFull) {
  // Backward: 1, 2, 3, 4 and 5 MB.
  const Layers layers = {layer(1, 1, 5), layer(1, 1, 4), layer(1, 1, 3), layer(1, 1, 2),
                         layer(1, 1, 1)};
  EXPECT_THAT(fuse_by_size(layers, 7 * kMegabyte, 3 * kMegabyte), ElementsAre(2, 2, 1));
  EXPECT_THAT(fuse_by_size(layers, 0, 0), ElementsAre(1, 1, 1, 1, 1));
  EXPECT_THAT(fuse_by_size({layer(1, 1, 0)}, 0, 0), ElementsAre());
}

TEST(Fusion, WaitsForAGradientThatComesWithinAStartUp) {
  // Made after 10, 11 and 20 ms. A start-up takes 2 ms, each gradient 1 ms.
  const Layers layers = {layer(1, 9, 1), layer(1, 1, 1), layer(1, 10, 1)};
  const LinkCost link{milliseconds(2), 1.0};
  EXPECT_THAT(fuse_while_it_pays(layers, link), ElementsAre(2, 1));
  EXPECT_THAT(fuse_while_it_pays(layers, {Time{0}, 1.0}), ElementsAre(1, 1, 1));
}

TEST(Fusion, JoinsTheGradientsThatComeWhileTheLinkIsBusy) {
  // Made after 10, 20 and 30 ms. The first keeps the link busy until 32 ms.
  const Layers layers = {layer(1, 10, 1), layer(1, 10, 1), layer(1, 10, 20)};
  EXPECT_THAT(fuse_while_it_pays(layers, {milliseconds(2), 1.0}), ElementsAre(1, 2));
}

TEST(Fusion, OptimalIsTheBestOfAllGroupings) {
  std::mt19937_64 random(5);
  int greedy_is_slower = 0;
  for (int trial = 0; trial < 300; ++trial) {
    const std::size_t count = 1 + random() % 8;
    const Layers layers = random_layers(random, count);
    const LinkCost link{nanoseconds(random() % 6000), 1.0};
    Time best = Time::max();
    for (unsigned cuts = 0; cuts < 1u << (count - 1); ++cuts) {
      Fusion buckets = {1};
      for (std::size_t i = 1; i < count; ++i) {
        if ((cuts >> (i - 1) & 1) != 0)
          buckets.push_back(1);
        else
          ++buckets.back();
      }
      best = std::min(best, end_of(layers, buckets, link));
    }
    ASSERT_EQ(end_of(layers, fuse_optimally(layers, link), link), best) << "trial " << trial;
    const Time greedy = end_of(layers, fuse_while_it_pays(layers, link), link);
    ASSERT_GE(greedy, best) << "trial " << trial;
    if (greedy > best) ++greedy_is_slower;
  }
  EXPECT_GT(greedy_is_slower, 30);
}

TEST(Plan, RefusesBucketsThatDoNotHoldEveryGradientOnce) {
  const std::vector<PlanInput> gradients = {{"a", 1, 4, 0, "x", 1}, {"b", 1, 4, 1, "y", 1}};
  EXPECT_THAT(make_plan(gradients, {.buckets = {1, 1}}).buckets,
              ElementsAre(ElementsAre(1), ElementsAre(0)));
  for (const Fusion& wrong : {Fusion{1}, Fusion{2}, Fusion{1, 1, 1}, Fusion{1, 0, 1}, Fusion{3}})
    EXPECT_THROW(make_plan(gradients, {.buckets = wrong}), Error);
}

// Gradient 1 (30 ms) is made at 20 ms, gradient 0 (5 ms) at 40 ms; forward takes 10 ms each.
const LinkCost kLink{milliseconds(4), 1.0};

TEST(Schedules, TakeWhatTheirRulesSay) {
  // Everything 40..79, then forward.
  EXPECT_EQ(step_of(kTwoLayers, kLink, "sequential"), milliseconds(99));
  // 20..54, 54..63, then forward.
  EXPECT_EQ(step_of(kTwoLayers, kLink, "wfbp"), milliseconds(83));
  EXPECT_EQ(step_of(kTwoLayers, kLink, "best-fusion"), milliseconds(83));
  // The second gradient comes too late for the first bucket, which is full.
  EXPECT_EQ(step_of(kTwoLayers, kLink, "ddp"), milliseconds(83));
  EXPECT_EQ(step_of(kTwoLayers, kLink, "horovod"), milliseconds(99));
  // Layer 0 goes on at 63 as before: gradient 1 cannot be stopped.
  EXPECT_EQ(step_of(kTwoLayers, kLink, "tictac"), milliseconds(83));
  // Half of each: scattered 20..37 and 40..44.5, gathered 44.5..49 and 49..66; forward 49..59, 66..76.
  EXPECT_EQ(step_of(kTwoLayers, kLink, "dear"), milliseconds(76));
}

TEST(Schedules, PartsLetTheNextLayersGradientOvertake) {
  // Parts of 3.75 MB take 1 + 3.75 ms each: five until 43.75, then gradient 0 in two parts of 2.5 MB
  // until 50.75. Its start-up ends 3 ms later, and layer 0 begins. The last three parts end at 65,
  // and 3 ms later layer 1 begins.
  EXPECT_EQ(step_of(kTwoLayers, kLink, "bytescheduler"), milliseconds(78));
  EXPECT_EQ(lower_bound(kTwoLayers, kLink), milliseconds(65));
}

TEST(Schedules, NoneBeatsTheLowerBound) {
  std::mt19937_64 random(6);
  for (int trial = 0; trial < 200; ++trial) {
    const Layers layers = random_layers(random, 1 + random() % 20);
    const LinkCost link{nanoseconds(random() % 500), 1.0};
    const Time bound = lower_bound(layers, link);
    const auto schedules = known_schedules(layers, link);
    const Time best_fusion = simulate(layers, named(schedules, "best-fusion").options).iteration;
    for (const Schedule& schedule : schedules) {
      const Time iteration = simulate(layers, schedule.options).iteration;
      ASSERT_GE(iteration, bound) << schedule.name << ", trial " << trial;
      if (schedule.options.gating == Gating::Iteration) {
        ASSERT_LE(best_fusion, iteration) << schedule.name << ", trial " << trial;
      }
    }
  }
}

TEST(Tuning, TakesLargerSlicesWhereStartUpsAreLong) {
  const Layers layers = {layer(10, 20, 100), layer(10, 20, 100)};
  SimulationOptions options;
  options.link = {milliseconds(5), 0.1};
  const Tuned tuned = tune(layers, options);
  EXPECT_GT(tuned.options.plan.slice_bytes, options.plan.slice_bytes);
  EXPECT_LT(tuned.prediction.iteration, simulate(layers, options).iteration);
  EXPECT_EQ(tuned.prediction.iteration, simulate(layers, tuned.options).iteration);
  options.link = {Time{0}, 0.001};
  EXPECT_EQ(tune(layers, options).options.plan.slice_bytes, options.plan.slice_bytes);
}

TEST(Tuning, TakesSmallSlicesOnSlowLinksOnly) {
  const auto slice_bytes_at = [](int ns_per_byte) {
    const auto time = std::chrono::microseconds(ns_per_byte);
    // The urgent gradient comes just after large slices of the other have taken all credit.
    const Layers layers = {{20'000 * time, 100 * time, 1000}, {time, time, 20'000'000}};
    SimulationOptions options;
    options.link = {Time{0}, 1.0 * ns_per_byte};
    options.gating = Gating::Layer;
    return tune(layers, options).options.plan.slice_bytes;
  };
  EXPECT_LT(slice_bytes_at(80), 1u << 20);
  EXPECT_GE(slice_bytes_at(1), 1u << 20);
}

TEST(Simulator, SmallGradientsTravelAtTheirOwnCost) {
  // Gradient 1 is small: 20..21 on its own link; gradient 0 40..40.5.
  SimulationOptions options;
  options.link = {Time{0}, 0.1};
  options.small_link = {Time{0}, 1.0};
  options.small_bytes = 2 * kMegabyte;
  options.gating = Gating::Iteration;
  const Prediction prediction = simulate({layer(10, 20, 5), layer(10, 20, 1)}, options);
  EXPECT_EQ(prediction.iteration, std::chrono::microseconds(60'500));
  EXPECT_EQ(prediction.communication, std::chrono::microseconds(1'500));
}

TEST(SmallGradients, ShareAMessageThatHoldsNoLargeOneBack) {
  SimulationOptions options;
  options.link = {Time{0}, 1.0};
  options.small_link = {Time{0}, 0.0};
  options.small_bytes = 2 * kMegabyte;
  options.plan = {.bucket_bytes = 100 * kMegabyte, .slice_bytes = 5 * kMegabyte};
  options.gating = Gating::Iteration;
  const Prediction prediction =
      simulate({layer(10, 20, 1), layer(10, 20, 5), layer(10, 20, 1)}, options);
  EXPECT_EQ(prediction.slices, 2u);
  EXPECT_EQ(prediction.exposed, Time{0});
}

}  // namespace
}  // namespace tersum::scheduler
