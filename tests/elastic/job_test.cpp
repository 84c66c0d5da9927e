// ElasticJob with ranks as threads. tests/chaos/elastic.py has processes, pauses and partitions.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <atomic>
#include <cstring>
#include <future>
#include <thread>

#include "tersum/elastic_job.hpp"

namespace tersum::test {
namespace {

using testing::HasSubstr;
using testing::ThrowsMessage;

constexpr std::size_t kCount = 100'000;  // two pieces of state

Config patient() {
  Config config = Config::from_environment();
  config.secret = "of the test";
  config.status_port = 0;
  config.transport = "tcp";
  config.heartbeat_timeout = std::chrono::seconds(30);
  config.timeout = std::chrono::seconds(40);
  return config;
}

/// Its model is the sum of all averages.
struct Rank {
  explicit Rank(const std::string& join, int min_ranks, const std::string& compressor = "none",
                const Config& config = patient())
      : job({.listen = {},
             .join = join,
             .min_ranks = min_ranks,
             .save =
                 [this] {
                   const auto bytes = std::as_bytes(std::span(model));
                   return std::vector(bytes.begin(), bytes.end());
                 },
             .load = [this](auto state) { std::memcpy(model.data(), state.data(), state.size()); }},
            config) {
    job.add_exchange({{.key = "weight", .count = kCount, .compressor = compressor}});
  }

  /// Returns how many took part.
  std::size_t step(std::vector<float> gradient) {
    job.begin_step();
    job.submit(0, 0, gradient.data());
    const std::size_t ranks = job.finish_step().members.size();
    for (std::size_t i = 0; i < kCount && ranks > 0; ++i) model[i] += gradient[i];
    return ranks;
  }
  std::size_t step(float value) { return step(std::vector(kCount, value)); }

  std::vector<float> model = std::vector(kCount, 0.0f);
  ElasticJob job;
};

/// Ranks that have all joined, the founder first.
class Ranks {
 public:
  explicit Ranks(int count, const std::string& compressor = "none",
                 const Config& config = patient()) {
    all_.push_back(std::make_unique<Rank>("", 1, compressor, config));
    while (std::ssize(all_) < count)
      all_.push_back(std::make_unique<Rank>(all_.front()->job.address(), 1, compressor, config));
    run([&](std::size_t, Rank& rank) {
      while (std::ssize(rank.job.begin_step().members) < count) rank.step(0);
    });
  }

  template <class Function>
  void run(const Function& function) {
    std::vector<std::future<void>> threads;
    for (std::size_t i = 0; i < all_.size(); ++i)
      if (all_[i])
        threads.push_back(std::async(std::launch::async, function, i, std::ref(*all_[i])));
    for (auto& thread : threads) thread.get();
  }
  void kill(std::size_t index) { all_[index].reset(); }
  Rank& operator[](std::size_t index) { return *all_[index]; }

 private:
  std::vector<std::unique_ptr<Rank>> all_;
};

TEST(ElasticJob, OutlivesItsFounderAndDividesByThoseWhoTookPart) {
  Ranks ranks(3);
  ranks.run([](std::size_t i, Rank& rank) { EXPECT_EQ(rank.step(3 * static_cast<float>(i)), 3u); });
  ranks.run([&](std::size_t i, Rank& rank) {
    const std::uint64_t number = rank.job.begin_step().number;
    if (i == 0) return ranks.kill(0);
    EXPECT_EQ(rank.step(10.0f * static_cast<float>(i)), 2u);
    EXPECT_EQ(rank.job.begin_step().number, number + 1);
    EXPECT_EQ(rank.model, std::vector(kCount, 3.0f + 15.0f));
  });
}

TEST(ElasticJob, WaitsForMinRanksAndGivesThemTheState) {
  Rank founder("", 2), newcomer(founder.job.address(), 2);
  for (std::size_t i = 0; i < kCount; ++i) founder.model[i] = static_cast<float>(i);
  auto first = std::async(std::launch::async, [&] { return founder.step(1); });
  EXPECT_EQ(newcomer.step(3), 2u);
  EXPECT_EQ(first.get(), 2u);
  EXPECT_EQ(newcomer.model.back(), kCount + 1.0f);
  EXPECT_EQ(newcomer.model, founder.model);
}

TEST(ElasticJob, WhoSkipsAStepIsNotInItsAverageAndCatchesUp) {
  Ranks ranks(3);
  ranks.run([](std::size_t i, Rank& rank) {
    if (i == 0) {
      rank.job.skip(0);
      EXPECT_EQ(rank.job.finish_step().members.size(), 2u);
    } else {
      EXPECT_EQ(rank.step(6.0f * static_cast<float>(i)), 2u);
    }
    EXPECT_EQ(rank.job.begin_step().members.size(), 3u);
    EXPECT_EQ(rank.model, std::vector(kCount, 9.0f));
  });
}

TEST(ElasticJob, WhoLeavesHandsItsResidualsOver) {
  Ranks ranks(3, "topk:ratio=0.25+ef");
  ranks.run([](std::size_t i, Rank& rank) {
    rank.step(i == 0 ? 3.0f : 0.0f);
    if (i == 0) return rank.job.leave();
    EXPECT_NE(rank.model, std::vector(kCount, 1.0f));
    for (int step = 0; step < 8; ++step) EXPECT_EQ(rank.step(0), 2u);
    EXPECT_THAT(rank.model, testing::Each(testing::FloatNear(1, 1e-5f)));
  });
}

TEST(ElasticJob, SurvivorsKeepTheirResiduals) {
  Ranks ranks(3, "topk:ratio=0.25+ef");
  ranks.run([](std::size_t i, Rank& rank) { rank.step(i == 1 ? 3.0f : 0.0f); });
  ranks.kill(0);
  ranks.run([](std::size_t, Rank& rank) {
    for (int step = 0; step < 8; ++step) rank.step(0);
    EXPECT_THAT(rank.model, testing::Each(testing::FloatNear(1, 1e-5f)));
  });
}

TEST(ElasticJob, WhoIsHandedAResultKeepsTheResidualsOfThatStep) {
  Config config = patient();
  config.emulate = "10gbit,40ms";
  Ranks ranks(3, "topk:ratio=0.1+ef", config);
  std::promise<void> finished;
  ranks.run([&](std::size_t i, Rank& rank) {
    // 1 is late, and finds all that it needs. 0 dies while the part of 1 is on its way to 2.
    if (i == 0) {
      std::vector<float> zeros(kCount);
      rank.job.submit(0, 0, zeros.data());
      finished.get_future().wait();
      return ranks.kill(0);
    }
    if (i == 1) std::this_thread::sleep_for(std::chrono::milliseconds(200));
    EXPECT_EQ(rank.step(i == 2 ? 3.0f : 0.0f), 3u);
    if (i == 1) finished.set_value();
    for (int step = 0; step < 10; ++step) rank.step(0);
    EXPECT_THAT(rank.model, testing::Each(testing::FloatNear(1, 1e-5f)));
  });
}

TEST(ElasticJob, GoesOnWithoutARankWhoseStateDiffers) {
  Ranks ranks(3);
  ranks.run([](std::size_t i, Rank& rank) {
    rank.job.set_check(i == 0 ? 1 : 2);
    if (i == 0) {
      EXPECT_THAT([&] { rank.step(100); }, ThrowsMessage<Error>(HasSubstr("another state")));
    } else {
      EXPECT_EQ(rank.step(1), 2u);
      EXPECT_EQ(rank.model.front(), 1);
    }
  });
}

TEST(ElasticJob, RefusesNewcomersThatDoNotFit) {
  Rank founder("", 1);
  founder.step(1);
  const auto complaint = [&](int min_ranks, const char* compressor, const char* secret) {
    Config config = patient();
    config.secret = secret;
    return [=, &founder] { Rank(founder.job.address(), min_ranks, compressor, config).step(1); };
  };
  EXPECT_THAT(complaint(1, "none", "wrong"), ThrowsMessage<Error>(HasSubstr("TERSUM_SECRET")));
  EXPECT_THAT(complaint(1, "sign+ef", "of the test"),
              ThrowsMessage<Error>(HasSubstr("compressors")));
  EXPECT_THAT(
      complaint(2, "none", "of the test"),
      ThrowsMessage<Error>(HasSubstr("min_ranks differs: the job has '1', this rank has '2'")));
  EXPECT_EQ(founder.step(1), 1u);
}

TEST(ElasticJob, EveryWaitEnds) {
  Config config = patient();
  config.timeout = config.join_timeout = config.heartbeat_timeout = std::chrono::seconds(1);
  config.job = "that nobody else has";
  Rank lonely("", 2, "none", config);
  EXPECT_THAT([&] { lonely.step(1); }, ThrowsMessage<Error>(HasSubstr("fewer than min_ranks")));
  Rank late(lonely.job.address(), 2, "none", config);
  EXPECT_THAT([&] { late.step(1); },
              ThrowsMessage<Error>(HasSubstr("no member of the job answers")));

  Rank waiting("", 2);
  auto step = std::async(std::launch::async, [&] { waiting.step(1); });
  waiting.job.abort();
  EXPECT_THAT([&] { step.get(); }, ThrowsMessage<Error>(HasSubstr("aborted")));
}

TEST(ElasticJob, RefusesWrongUseAndGoesOn) {
  Rank rank("", 1);
  float value = 0;
  const auto refused = [](const char* text) { return ThrowsMessage<Error>(HasSubstr(text)); };
  EXPECT_THAT([&] { rank.job.submit(0, 0, &value); }, refused("begin_step"));
  EXPECT_THAT([&] { rank.job.add_exchange({{.key = "a", .count = 1, .owner = 0}}); },
              refused("owner"));
  rank.job.begin_step();
  EXPECT_THAT([&] { rank.job.add_exchange({{"b", 1}}); }, refused("first step"));
  EXPECT_THAT([&] { rank.job.submit(1, 0, &value); }, refused("no exchange 1"));
  EXPECT_THAT([&] { rank.job.submit(0, 1, &value); }, refused("no gradient 1"));
  EXPECT_THAT([&] { rank.job.finish_step(); }, refused("no gradient has been submitted"));
  EXPECT_EQ(rank.step(1), 1u);
  rank.job.leave();
  EXPECT_THAT([&] { rank.job.begin_step(); }, refused("has left"));
}

}  // namespace
}  // namespace tersum::test
