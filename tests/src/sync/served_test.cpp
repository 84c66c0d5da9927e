// ModelSync with a common model on servers.
#include <atomic>
#include <latch>

#include "src/sync_support.hpp"

namespace tersum::test {
namespace {

TEST(ModelSync, SspWithoutStalenessAveragesParameters) {
  expect_training("ssp:staleness=0,steps=2", 3, 6, {}, [](Models& x, std::uint64_t step) {
    if (step % 2 == 0) x.assign(x.size(), mean(x));
  });
}

/// Rank 0 makes as many steps as it may before the others begin. Then all go on in any order.
void expect_bound(const std::string& spec, std::uint64_t ahead, std::uint64_t limit) {
  constexpr int kRanks = 3, kSteps = 30;
  std::array<std::atomic<std::uint64_t>, kRanks> begun{};
  std::latch is_ahead(1);
  World world = make_world(kRanks);
  Models updates(kRanks), found = updates;
  each_rank(kRanks, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    Trainee trainee(world[r], spec);
    if (rank > 0) is_ahead.wait();
    updates[r].resize(trainee.x.size());
    for (std::uint64_t step = 1; step <= kSteps; ++step) {
      for (std::size_t i = 0; i < trainee.x.size(); ++i) {
        const float update = 0.01f * gradient_at(rank, step, i, 0);
        updates[r][i] += update;
        trainee.x[i] += update;
      }
      begun[r] = step;
      trainee.sync.after_update();
      if (rank == 0 && step == ahead) is_ahead.count_down();
      for (const auto& other : begun)
        EXPECT_LE(step, std::max(limit, limit + other)) << spec;  // the largest limit has no sum
    }
    trainee.sync.average();
    found[r] = trainee.x;
  });
  Floats expected = mean(updates);
  const Floats first = first_parameters(0);
  for (std::size_t i = 0; i < expected.size(); ++i) expected[i] += first[i];
  for (const Floats& model : found) EXPECT_LT(distance(model, expected), 1e-4f) << spec;
}

TEST(ModelSync, SspWaitsForThoseWhoAreTooLate) {
  expect_bound("ssp:staleness=3", 3, 3);
  expect_bound("ssp:staleness=1", 1, 1);
}

/// Fast ranks end with fewer meetings than slow ones, and none of their steps is lost.
TEST(ModelSync, SspWithDelayGoesOnButKeepsItsBound) {
  constexpr int kRanks = 3;
  constexpr std::uint64_t kStaleness = 2, kDelay = 4;
  std::array<std::atomic<std::uint64_t>, kRanks> meetings{};
  std::latch ahead(1);
  World world = make_world(kRanks);
  Models found(kRanks);
  each_rank(kRanks, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    Trainee trainee(world[r], "ssp:staleness=2,delay=4");
    if (rank > 0) ahead.wait();
    for (std::uint64_t step = 1; step <= 20 + 10 * r; ++step) {
      for (float& value : trainee.x) value += 0.01f;
      trainee.sync.after_update();
      meetings[r] = trainee.sync.statistics().meetings;
      // One meeting may be under way here, and one there.
      for (const auto& other : meetings) EXPECT_LE(meetings[r], other + kStaleness + 2);
      if (rank > 0 || step != kStaleness + kDelay) continue;
      EXPECT_EQ(meetings[r], kStaleness + 1);
      ahead.count_down();
    }
    meetings[r] = 1000;  // it holds nobody up any more
    trainee.sync.average();
    found[r] = trainee.x;
  });
  Floats expected = first_parameters(0);
  for (float& value : expected) value += 0.01f * (20 + 30 + 40) / kRanks;
  for (const Floats& model : found) EXPECT_LT(distance(model, expected), 1e-4f);
}

TEST(ModelSync, AspWaitsForNobody) {
  expect_bound("asp", 30, ~std::uint64_t{0});
}

TEST(ModelSync, ServersTakeAndGiveCompressedChanges) {
  constexpr int kRanks = 2;
  std::array<std::uint64_t, 2> sent{};
  for (const std::string spec : {"ssp:staleness=0", "ssp:staleness=0|qint:bits=8+ef"}) {
    World world = make_world(kRanks);
    each_rank(kRanks, [&](int rank) {
      Trainee trainee(world[static_cast<std::size_t>(rank)], spec);
      for (int step = 0; step < 20; ++step) trainee.step();
      trainee.sync.average();
      const auto expected = simulate(kRanks, 20, {}, [](Models& x, std::uint64_t) {
                              x.assign(x.size(), mean(x));
                            }).back();
      EXPECT_LT(distance(trainee.x, expected[0]), 0.05f) << spec;
      const SyncStatistics counters = trainee.sync.statistics();
      if (rank == 0) sent[spec.find('|') == std::string::npos ? 0 : 1] = counters.sent_bytes;
    });
  }
  EXPECT_LT(sent[1], sent[0] * 2 / 5);
}

TEST(ModelSync, ServersTakeOneBitAlthoughPullsCannot) {
  constexpr int kRanks = 2;
  World world = make_world(kRanks);
  each_rank(kRanks, [&](int rank) {
    Trainee trainee(world[static_cast<std::size_t>(rank)], "ssp:staleness=0|lean:bits=1");
    for (int step = 0; step < 20; ++step) trainee.step();
    trainee.sync.average();
    const auto expected = simulate(kRanks, 20, {}, [](Models& x, std::uint64_t) {
                            x.assign(x.size(), mean(x));
                          }).back();
    EXPECT_LT(distance(trainee.x, expected[0]), distance(first_parameters(0), expected[0]) / 2);
  });
}

TEST(ModelSync, ServersRefuseWhatTheyCannotDo) {
  SyncPlan plan("ssp");
  plan.momentum = 0.9;
  World world = make_world(1);
  EXPECT_EQ(thrown_by([&] { Trainee(world[0], plan); }).code(), Code::InvalidArgument);
  EXPECT_EQ(thrown_by([] { SyncPlan("asp:staleness=3"); }).code(), Code::InvalidArgument);
  EXPECT_EQ(thrown_by([] { SyncPlan("ssp:momentum=0.9"); }).code(), Code::InvalidArgument);
  EXPECT_EQ(thrown_by([] { SyncPlan("ssp:staleness"); }).message(),
            "synchronisation 'ssp:staleness': 'staleness' is not key=value");
  Trainee trainee(world[0], "ssp");
  EXPECT_EQ(thrown_by([&] { trainee.sync.save(); }).code(), Code::Unsupported);
}

}  // namespace
}  // namespace tersum::test
