// Steps that go on without a rank: stragglers, and newcomers whose state is on its way.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <cstring>
#include <future>
#include <latch>
#include <numeric>

#include "tersum/elastic_job.hpp"

namespace tersum::test {
namespace {

using namespace std::chrono_literals;
using testing::ElementsAre;

constexpr std::size_t kWidth = 64;

Config config_of(const char* link) {
  Config config = Config::from_environment();
  config.secret = "of the test";
  config.status_port = 0;
  config.transport = "tcp";
  config.emulate = link;
  config.heartbeat_timeout = 30s;
  config.timeout = 40s;
  return config;
}

/// Its state is the sum of all averages, and ballast.
struct Trainer {
  Trainer(const std::string& join, std::chrono::milliseconds grace, std::size_t floats = 1,
          const char* link = "")
      : state(floats, 0.0f),
        job({.listen = {},
             .join = join,
             .min_ranks = 1,
             .save =
                 [this] {
                   const auto bytes = std::as_bytes(std::span(state));
                   return std::vector(bytes.begin(), bytes.end());
                 },
             .load =
                 [this](auto bytes) {
                   std::memcpy(state.data(), bytes.data(), bytes.size());
                   ++loads;
                 },
             .hash = [this] { return std::hash<float>()(state[0]); },
             .grace = grace},
            config_of(link)) {
    job.add_exchange({{.key = "weight", .count = kWidth, .compressor = "none"}});
  }

  ElasticStep finish(float value, bool waits_for_all = false) {
    std::vector<float> gradient(kWidth, value);
    if (waits_for_all) job.wait_for_all();
    job.submit(0, 0, gradient.data());
    ElasticStep done = job.finish_step();
    if (!done.members.empty()) state[0] += last = gradient.back();
    return done;
  }
  /// Replays what it has missed, with an error of `slip` in each step. Returns the next step.
  ElasticStep catch_up(float slip = 0) {
    for (;; ++replays, state[0] += slip) {
      if (ElasticStep step = job.begin_step(); !step.is_over) return step;
      finish(0);
    }
  }

  std::vector<float> state;
  float last = 0;
  int loads = 0, replays = 0;
  ElasticJob job;
};

/// Three ranks in the same step. With a grace time, a step that must be exact waits for all.
class Stragglers : public testing::Test {
 protected:
  void SetUp() override {
    for (auto& one : all)
      one = std::make_unique<Trainer>(all[0] ? all[0]->job.address() : "", 50ms);
    run([](int, Trainer& own) {
      while (own.catch_up().members.size() < 3) own.finish(0, true);
      own.loads = 0;
    });
  }
  template <class Function>
  void run(const Function& function) {
    std::vector<std::future<void>> threads;
    for (int i = 0; auto& one : all)
      threads.push_back(std::async(std::launch::async, function, i++, std::ref(*one)));
    for (auto& thread : threads) thread.get();
  }

  /// Ranks 0 and 1 give 2 in three steps, while rank 2 computes 8 for the first one. Then it goes on.
  void leave_behind(int i, Trainer& own) {
    if (i == 2) {
      ahead.wait();
      const ElasticStep done = own.finish(8);
      EXPECT_THAT(done.late, ElementsAre(done.id));
      EXPECT_EQ(own.last, 2);
      return;
    }
    for (int step = 0; step < 3; ++step) {
      own.job.begin_step();
      const ElasticStep done = own.finish(2);
      EXPECT_EQ(done.members.size(), 2u);
      EXPECT_EQ(done.late.size(), step == 0 ? 1u : 0u);
    }
    ahead.count_down();
  }

  std::array<std::unique_ptr<Trainer>, 3> all;
  std::latch ahead{2};
};

TEST_F(Stragglers, AreLeftBehindAndTheirGradientsCountLater) {
  run([this](int i, Trainer& own) {
    leave_behind(i, own);
    own.catch_up();
    EXPECT_EQ(own.replays, i == 2 ? 2 : 0);
    EXPECT_EQ(own.finish(4, true).members.size(), 3u);
    EXPECT_FLOAT_EQ(own.last, (4 + 4 + 4 + 8) / 4.0f);
    own.job.begin_step();
    own.finish(1, true);
    EXPECT_FLOAT_EQ(own.state[0], 3 * 2 + 5 + 1);
    EXPECT_EQ(own.loads, 0);
  });
}

TEST_F(Stragglers, HandLateGradientsOverWhenTheyLeave) {
  run([this](int i, Trainer& own) {
    leave_behind(i, own);
    if (i == 2) return own.job.leave();
    own.job.begin_step();
    EXPECT_EQ(own.finish(5, true).members.size(), 2u);
    own.job.begin_step();
    own.finish(5, true);
    EXPECT_FLOAT_EQ(own.last, (5 + 5 + 8) / 3.0f);
  });
}

TEST_F(Stragglers, ThatReplayWronglyGetTheStateAndSpoilNoAverage) {
  run([this](int i, Trainer& own) {
    leave_behind(i, own);
    own.catch_up(100);
    EXPECT_EQ(own.finish(i == 2 ? 1000 : 4, true).members.size(), i == 2 ? 0u : 2u);
    while (own.job.begin_step().members.size() < 3) own.finish(0, true);
    EXPECT_FLOAT_EQ(own.state[0], 3 * 2 + 4);
    EXPECT_EQ(own.loads, i == 2 ? 1 : 0);
  });
}

TEST_F(Stragglers, OutliveTheRanksThatWentOn) {
  run([this](int i, Trainer& own) {
    leave_behind(i, own);
    if (i < 2) return all.at(static_cast<std::size_t>(i)).reset();
    own.catch_up();
    EXPECT_EQ(own.finish(4).members.size(), 1u);
    EXPECT_FLOAT_EQ(own.state[0], 3 * 2 + (4 + 8) / 2.0f);
  });
}

constexpr std::size_t kLargeState = 1 << 20;  // takes 0.7 s on the link
constexpr const char* kSlowLink = "50mbit,1ms";

/// Until three ranks, or two, have all made a step.
void train_until(Trainer& own, std::size_t ranks) {
  do own.catch_up();
  while (own.finish(1).members.size() < ranks);
}

TEST(Newcomers, GetTheStateWhileTheMembersTrainOn) {
  Trainer founder("", 0ms, kLargeState, kSlowLink);
  std::iota(founder.state.begin(), founder.state.end(), 0.0f);
  train_until(founder, 1);
  Trainer second(founder.job.address(), 0ms, kLargeState, kSlowLink);
  Trainer third(founder.job.address(), 0ms, kLargeState, kSlowLink);
  auto one = std::async(std::launch::async, train_until, std::ref(second), 3);
  auto other = std::async(std::launch::async, train_until, std::ref(third), 3);
  train_until(founder, 3);
  one.get();
  other.get();
  for (const Trainer* newcomer : {&second, &third}) {
    EXPECT_GT(newcomer->replays, 0);
    EXPECT_EQ(newcomer->loads, 1);
    EXPECT_EQ(newcomer->state, founder.state);
  }
}

TEST(Newcomers, JoinAnewIfADonorDiesMeanwhile) {
  auto founder = std::make_unique<Trainer>("", 0ms, kLargeState, kSlowLink);
  std::iota(founder->state.begin(), founder->state.end(), 0.0f);
  const std::uint64_t first = founder->job.begin_step().id;
  Trainer second(founder->job.address(), 0ms, kLargeState, kSlowLink);
  Trainer third(second.job.address(), 0ms, kLargeState, kSlowLink);
  const auto outlive_the_founder = [first](Trainer& own) {
    for (ElasticStep done; done.members.size() < 2 || done.members.front() == first;) {
      own.catch_up();
      done = own.finish(1);
    }
  };
  auto dying = std::async(std::launch::async, [&] {
    while (founder->catch_up().members.size() < 3) founder->finish(1);
    founder.reset();
  });
  train_until(second, 2);
  auto joining = std::async(std::launch::async, outlive_the_founder, std::ref(third));
  outlive_the_founder(second);
  dying.get();
  joining.get();
  EXPECT_EQ(third.state, second.state);
}

}  // namespace
}  // namespace tersum::test
