// Members of several ranks, and the state of a job, with ranks as threads.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstring>
#include <future>
#include <list>
#include <optional>

#include "src/session/session.hpp"
#include "tersum/elastic_job.hpp"

namespace tersum::test {
namespace {

constexpr std::size_t kShard = 5000;
constexpr int kTeam = 2;
using Bytes = std::vector<std::byte>;

Config quiet_config() {
  Config config = Config::from_environment();
  config.secret = "of the test";
  config.status_port = 0;
  config.transport = "tcp";
  config.heartbeat_timeout = std::chrono::seconds(30);
  config.timeout = std::chrono::seconds(40);
  return config;
}

/// Its shard is the sum of all averages.
struct Shard {
  Shard(const Communicator& team, const std::string& join, const std::string& spec)
      : rank(team.rank()),
        job({.listen = {},
             .join = join,
             .save =
                 [this] {
                   const auto bytes = std::as_bytes(std::span(values));
                   return Bytes(bytes.begin(), bytes.end());
                 },
             .load = [this](auto all) { std::memcpy(values.data(), all.data(), all.size()); }},
            team, quiet_config()) {
    job.add_exchange({{.key = "weight", .count = kShard, .compressor = spec}});
  }

  /// Returns how many members took part.
  std::size_t step(float value) {
    job.begin_step();
    std::vector<float> gradient(kShard, value * static_cast<float>(1 + rank));
    job.submit(0, 0, gradient.data());
    const std::size_t members = job.finish_step().members.size();
    for (std::size_t i = 0; i < kShard && members > 0; ++i) values[i] += gradient[i];
    return members;
  }

  int rank;
  std::vector<float> values = std::vector(kShard, 0.0f);
  ElasticJob job;
};

/// Calls function(member, shard) on all ranks of so many members. The first one founds the job.
template <class Function>
void run_members(int members, const std::string& spec, const Function& function) {
  std::promise<std::string> founder;
  const std::shared_future<std::string> address = founder.get_future();
  std::list<std::future<void>> threads;
  for (int member = 0; member < members; ++member) {
    for (const Communicator& team : make_local_world(kTeam, quiet_config())) {
      threads.push_back(std::async(std::launch::async, [&, address, member, team] {
        std::optional<Shard> shard;
        shard.emplace(team, member == 0 ? "" : address.get(), spec);
        if (member == 0 && team.rank() == 0) founder.set_value(shard->job.address());
        while (std::ssize(shard->job.begin_step().members) < members) shard->step(0);
        function(member, shard);
      }));
    }
  }
  for (auto& thread : threads) thread.get();
}

class LostRank : public testing::TestWithParam<int> {};

TEST_P(LostRank, TakesItsMemberOutOfAllShards) {
  run_members(3, "none", [](int member, std::optional<Shard>& shard) {
    EXPECT_EQ(shard->step(3 * static_cast<float>(member)), 3u);
    shard->job.begin_step();
    if (member == 0 && shard->rank == GetParam()) return shard.reset();
    if (member == 0) {  // its part of the step reaches the others, and must not count
      EXPECT_THAT(
          [&] { shard->step(1000); },
          testing::ThrowsMessage<Error>(testing::HasSubstr("leaves the elastic job whole")));
      return;
    }
    EXPECT_EQ(shard->step(10 * static_cast<float>(member)), 2u);
    EXPECT_EQ(shard->step(1), 2u);
    EXPECT_THAT(shard->values, testing::Each((3 + 15 + 1) * static_cast<float>(1 + shard->rank)));
    shard->job.leave();
  });
}

INSTANTIATE_TEST_SUITE_P(Team, LostRank, testing::Range(0, kTeam));

TEST(Team, ThatLeavesHandsTheResidualsOfEachShardOver) {
  run_members(2, "topk:ratio=0.25+ef", [](int member, std::optional<Shard>& shard) {
    shard->step(member == 0 ? 2.0f : 0.0f);
    for (int step = 0; step < 8 && member == 1; ++step) EXPECT_EQ(shard->step(0), 1u);
    const auto all = testing::FloatNear(static_cast<float>(1 + shard->rank), 1e-5f);
    if (member == 1) {
      EXPECT_THAT(shard->values, testing::Each(all));
    }
    shard->job.leave();
  });
}

TEST(Team, GathersFromThoseWhoCallItAndTheOthersLoseNoStep) {
  run_members(3, "none", [](int member, std::optional<Shard>& shard) {
    const auto bytes_of = [&](int one) {
      return Bytes(static_cast<std::size_t>(one), static_cast<std::byte>(shard->rank));
    };
    EXPECT_THAT(shard->job.gather(bytes_of(member)),
                testing::UnorderedElementsAre(bytes_of(0), bytes_of(1), bytes_of(2)));
    if (member > 0) {
      EXPECT_THAT(shard->job.gather(bytes_of(member)), testing::Contains(bytes_of(member)));
    }
    EXPECT_EQ(shard->step(static_cast<float>(member)), 3u);
    EXPECT_THAT(shard->values, testing::Each(static_cast<float>(1 + shard->rank)));
    shard->job.leave();
  });
}

TEST(Team, LoadsTheResidualsOfMoreMembers) {
  std::vector<std::vector<Bytes>> saved(kTeam, std::vector<Bytes>(2));
  std::vector<std::vector<float>> values(kTeam);
  run_members(2, "topk:ratio=0.25+ef", [&](int member, std::optional<Shard>& shard) {
    const auto rank = static_cast<std::size_t>(shard->rank);
    shard->step(member == 0 ? 3.0f : 1.0f);
    saved[rank][static_cast<std::size_t>(member)] = shard->job.save();
    if (member == 0) values[rank] = shard->values;
    shard->job.leave();
  });
  run_members(1, "topk:ratio=0.25+ef", [&](int, std::optional<Shard>& shard) {
    const auto rank = static_cast<std::size_t>(shard->rank);
    std::vector<std::span<const std::byte>> all(saved[rank].begin(), saved[rank].end());
    const auto cut = all.front().first(40);
    EXPECT_THROW(shard->job.load({&cut, 1}, false), Error);
    shard->job.load(all, false);
    shard->values = values[rank];
    for (int step = 0; step < 8; ++step) shard->step(0);
    EXPECT_THAT(shard->values,
                testing::Each(testing::FloatNear(2 * static_cast<float>(1 + rank), 1e-5f)));
    shard->job.leave();
  });
}

}  // namespace
}  // namespace tersum::test
