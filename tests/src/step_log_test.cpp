#include "src/base/step_log.hpp"

#include <gtest/gtest.h>

#include <vector>

#include "tersum/tersum.h"

namespace tersum {
namespace {

StepBreakdown of(const std::vector<StepTimes>& ranks) {
  return breakdown_of(ranks);
}

TEST(StepBreakdown, WhatEvenTheSlowestRankWaitsForIsExposed) {
  const StepBreakdown step = of({{0, 10, 7}, {1, 10, 2}, {2, 10, 7}});
  EXPECT_DOUBLE_EQ(step.compute_seconds, 3);
  EXPECT_DOUBLE_EQ(step.exposed_seconds, 2);
  EXPECT_DOUBLE_EQ(step.straggler_seconds, 5);
  EXPECT_EQ(step.slowest_rank, 1);
  EXPECT_EQ(bottleneck_of(step), Bottleneck::Straggler);
  EXPECT_EQ(bottleneck_of(of({{0, 10, 7}, {1, 10, 6.5}})), Bottleneck::Network);
  EXPECT_EQ(bottleneck_of(of({{0, 10, 1}, {1, 10, 2}})), Bottleneck::Compute);
}

TEST(StepBreakdown, ASlowLoaderIsFoundIfTheOthersWaitOutsideOfTersum) {
  const StepBreakdown step = of({{0, 10, 1, 0}, {1, 10, 1, 6}});
  EXPECT_DOUBLE_EQ(step.compute_seconds, 3);
  EXPECT_DOUBLE_EQ(step.straggler_seconds, 6);
  EXPECT_EQ(step.slowest_rank, 1);
  const StepBreakdown before_forward = of({{0, 10, 1, 6, 0}, {1, 10, 1, 6, 5}});
  EXPECT_DOUBLE_EQ(before_forward.straggler_seconds, 5);
  EXPECT_EQ(before_forward.slowest_rank, 1);
}

TEST(StepBreakdown, OnePauseBlamesNoRankAndNeitherDoRanksThatTakeTurns) {
  std::vector<StepBreakdown> steps(4, {1, 1, 0, -1});
  steps.push_back({1, 1, 60, 0});
  EXPECT_DOUBLE_EQ(mean_of(steps).seconds(), 2);
  const std::vector<StepBreakdown> turns = {{1, 0, 2, 0}, {1, 0, 2, 1}};
  EXPECT_DOUBLE_EQ(mean_of(turns).straggler_seconds, 2);
  EXPECT_EQ(mean_of(turns).slowest_rank, -1);
}

TEST(StepLog, SummarisesOnlyStepsAfterTheWarmUpThatAllRanksHaveReported) {
  StepLog log;
  EXPECT_FALSE(log.summary());
  for (std::uint64_t step = 1; step <= 5; ++step) {
    const double seconds = step <= 2 ? 100 : 4;
    if (step < 5) log.add_peer(step, {{7, seconds, 1}, {2, 1, 300}});
    log.add_own({{0, seconds, 3}, {2, 1, 100}});
  }
  const StepSummary summary = log.summary().value_or(StepSummary());
  EXPECT_EQ(summary.steps, 2U);
  EXPECT_DOUBLE_EQ(summary.breakdown.seconds(), 4);
  EXPECT_EQ(summary.breakdown.slowest_rank, 7);
  EXPECT_DOUBLE_EQ(summary.waited_seconds, 3);
  EXPECT_DOUBLE_EQ(summary.traffic.sent_bytes, 200);
  EXPECT_EQ(log.summary(1).value_or(StepSummary()).steps, 1U);
}

TEST(StepLog, KeepsABoundedNumberOfSteps) {
  StepLog log;
  for (int step = 0; step < 1000; ++step) log.add_own({{0, 1}, {}});
  EXPECT_EQ(log.own_after(0).size(), StepLog::kCapacity);
}

TEST(StepLog, TheCInterfaceRefusesImpossibleSteps) {
  const tersum_span_t span{99, 1, 2};
  tersum_step_record_t step{};
  EXPECT_EQ(tersum_step_report(&step), TERSUM_INVALID_ARGUMENT);
  step.size = sizeof(step);
  step.begin = 1;
  EXPECT_EQ(tersum_step_report(&step), TERSUM_INVALID_ARGUMENT);
  step.end = 2;
  step.spans = &span;
  step.span_count = 1;
  EXPECT_EQ(tersum_step_report(&step), TERSUM_INVALID_ARGUMENT);
  EXPECT_EQ(tersum_step_report(nullptr), TERSUM_INVALID_ARGUMENT);
}

}  // namespace
}  // namespace tersum
