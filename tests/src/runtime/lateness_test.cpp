// Who tersum-status calls slow, for given times.
#include <gtest/gtest.h>

#include <chrono>
#include <cstdint>
#include <optional>
#include <vector>

#include "src/engine/wait_history.hpp"
#include "src/monitor/slowness.hpp"

namespace tersum::monitor {
namespace {

using runtime::WaitHistory;

/// Ranks that compute, and then make a blocking call, which ends on all of them together.
class PretendedJob {
 public:
  PretendedJob(std::size_t ranks, bool counts_steps) : ranks_(ranks), counts_steps_(counts_steps) {}

  /// Makes steps in which the ranks compute for `ms`, and then make `calls` of `link_ms` each.
  void run(int steps, const std::vector<int>& ms, int link_ms = 1, int calls = 1) {
    for (int step = 0; step < steps; ++step, ++steps_) {
      call(ms, link_ms);
      for (int more = 1; more < calls; ++more) call(std::vector(ms.size(), 0), link_ms);
    }
  }
  void stop_counting_steps() { counts_steps_ = false; }

  std::optional<Slowness> ask(std::size_t asker, bool link_stands_out = false) const {
    const auto ages = ranks_[asker].recent_periods(now_);
    RecentWaits recent;
    for (std::size_t i = 1; i < ages.size(); ++i)
      recent.periods.push_back(std::chrono::duration<double>(ages[i - 1] - ages[i]).count());
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank)
      recent.waits[static_cast<int>(rank)] = ranks_[rank].seconds_in(ages, now_);
    return judge(recent, link_stands_out);
  }

  /// Returns the rank that all ranks call late, or -1 for none.
  int late_rank() const {
    std::vector<int> answers;
    for (std::size_t asker = 0; asker < ranks_.size(); ++asker)
      answers.push_back(ask(asker).value().late_rank.value_or(LateRank{.rank = -1}).rank);
    EXPECT_EQ(answers, std::vector(answers.size(), answers.front()));
    return answers.front();
  }

 private:
  void call(const std::vector<int>& ms, int link_ms) {
    const auto end = now_ + std::chrono::milliseconds(std::ranges::max(ms) + link_ms);
    for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
      ranks_[rank].begin(now_ + std::chrono::milliseconds(ms[rank]), counts_steps_ ? steps_ : 0);
      ranks_[rank].end(end);
    }
    now_ = end;
  }

  std::vector<WaitHistory> ranks_;
  bool counts_steps_;
  std::uint64_t steps_ = 0;
  WaitHistory::Time now_{std::chrono::hours(1)};
};

/// The parameter says whether the job counts steps, as a gradient exchange does.
class SlowNow : public testing::TestWithParam<bool> {};
INSTANTIATE_TEST_SUITE_P(, SlowNow, testing::Bool());

TEST_P(SlowNow, IsNotTheRankThatHasPausedOnce) {
  PretendedJob job(2, GetParam());
  job.run(2, {10, 200});
  job.run(1, {15'000, 200});
  for (int step = 0; step < 40; step += 4) {
    job.run(4, {10, 200});
    EXPECT_EQ(job.late_rank(), 1) << step;
  }
  const LateRank late = job.ask(0).value().late_rank.value();
  EXPECT_NEAR(late.seconds_behind / late.seconds, 190.0 / 201, 0.01);
}

TEST_P(SlowNow, IsNobodyAmongEqualRanksEvenRightAfterAPause) {
  PretendedJob job(4, GetParam());
  job.run(100, {50, 52, 49, 51});
  job.run(1, {50, 50, 9000, 50});
  for (int step = 0; step < 60; ++step) {
    EXPECT_EQ(job.late_rank(), -1) << step;
    job.run(1, {50, 52, 49, 51});
  }
}

TEST_P(SlowNow, FollowsTheSlowRankUntilItRecovers) {
  for (const std::size_t ranks : {2U, 3U, 8U}) {
    PretendedJob job(ranks, GetParam());
    for (const std::size_t slow : {0U, 1U, 0U}) {
      std::vector<int> ms(ranks, 10);
      ms[slow] = 300;
      job.run(6, ms);
      EXPECT_EQ(job.late_rank(), static_cast<int>(slow)) << ranks;
      job.run(1000, ms);
    }
    job.run(6, std::vector(ranks, 300));
    EXPECT_EQ(job.late_rank(), -1) << ranks;
  }
}

TEST_P(SlowNow, IsARankOfTheSlowHalf) {
  PretendedJob job(4, GetParam());
  job.run(20, {100, 100, 300, 310});
  EXPECT_EQ(job.late_rank(), 3);
}

TEST_P(SlowNow, IsFoundInStepsOfManyCalls) {
  PretendedJob job(3, GetParam());
  job.run(200, {1000, 1000, 1500}, 2, 100);
  EXPECT_EQ(job.late_rank(), 2);
}

TEST_P(SlowNow, IsALinkOnlyIfItStandsOutAndCostsTime) {
  PretendedJob job(3, GetParam());
  job.run(20, {10, 10, 10}, 400);
  EXPECT_EQ(job.late_rank(), -1);
  EXPECT_TRUE(job.ask(0, true).value().has_slow_link);
  EXPECT_FALSE(job.ask(0, false).value().has_slow_link);
  job.run(20, {10, 400, 10}, 2);
  EXPECT_EQ(job.late_rank(), 1);
  EXPECT_FALSE(job.ask(0, true).value().has_slow_link);
}

TEST_P(SlowNow, IsNotKnownAtFirst) {
  PretendedJob job(2, GetParam());
  EXPECT_FALSE(job.ask(0));
  job.run(3, {10, 300});
  EXPECT_FALSE(job.ask(0));
}

TEST(Lateness, IsJudgedByCallsOnceStepsHaveEnded) {
  PretendedJob job(2, true);
  job.run(20, {300, 10});
  job.stop_counting_steps();
  job.run(20, {10, 300});
  EXPECT_EQ(job.late_rank(), 1);
}

TEST(Lateness, IsNotInferredFromOneRankThatAlwaysHasACallInFlight) {
  const std::vector<double> periods(8, 1.0), usual(8, 0.2);
  EXPECT_FALSE(judge({periods, {{0, usual}, {1, periods}, {2, usual}, {3, usual}}}, false)
                   .value()
                   .late_rank);
}

TEST(WaitHistory, KeepsTheTotalOfOverlappingCallsForEver) {
  using std::chrono::milliseconds;
  WaitHistory history;
  WaitHistory::Time now{std::chrono::hours(1)};
  const auto start = now;
  for (int step = 0; step < 50'000; ++step, now += milliseconds(40)) {
    history.begin(now, 0);
    history.begin(now + milliseconds(5), 0);
    history.end(now + milliseconds(6));
    history.end(now + milliseconds(10));
  }
  EXPECT_NEAR(history.seconds_until(now), 500, 1e-6);
  EXPECT_NEAR(history.seconds_until(start + (now - start) / 2), 250, 0.1);
  EXPECT_EQ(history.seconds_until(start), 0);
}

TEST(SlowLink, HasAFarLowerRateOrAFarLongerRoundTripThanTheMedian) {
  const auto usual = usual_speed({{1e-4, 1e8}, {2e-4, 9e7}, {0, 0}, {0.05, 1e6}});
  EXPECT_EQ(usual.bytes_per_second, 9e7);
  EXPECT_TRUE(stands_out({1e-4, 1e7}, usual));
  EXPECT_TRUE(stands_out({0.02, 0}, usual));
  EXPECT_FALSE(stands_out({2e-3, 5e7}, usual));
  EXPECT_FALSE(stands_out({1e-4, 0}, usual));
}

}  // namespace
}  // namespace tersum::monitor
