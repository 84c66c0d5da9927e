// What an exchange keeps beside residuals: velocities, the loss scale, a mark, and state between plans.
#include <gtest/gtest.h>

#include <cmath>
#include <latch>
#include <string>
#include <vector>

#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

using Floats = std::vector<float>;

constexpr const char* kLargestWithMomentum = "topk:k=1+ef+momentum=0.5";

Model pair_of_numbers(bool undoes_momentum = true) {
  Model model{gradient("a", 2)};
  model[0].undoes_momentum = undoes_momentum;
  return model;
}

/// It leaves the step open.
Floats result_of(GradientExchange& exchange, Floats values) {
  exchange.submit("a", values).wait();
  return values;
}

Floats velocity_of(const GradientExchange& exchange) {
  Floats values(2);
  exchange.get_velocity(0, values.data());
  return values;
}

class KeptState : public testing::Test {
 protected:
  World world_ = make_world(1);
  GradientExchange exchange_{world_[0], pair_of_numbers(), compressing(kLargestWithMomentum)};

  /// Leaves the residual [0, 2], the compressor's velocity [0, 2], and the last result [4, 0].
  void make_first_step() {
    EXPECT_EQ(result_of(exchange_, {4, 2}), (Floats{4, 0}));
    exchange_.commit();
  }
  void expect_state_of_first_step(float scale = 1) {
    EXPECT_EQ(result_of(exchange_, {0, 0}), (Floats{-2 * scale, 3 * scale}));
  }
};

TEST_F(KeptState, ResultsAreGradientsOnlyIfAsked) {
  make_first_step();
  expect_state_of_first_step();
  GradientExchange plain(world_[0], pair_of_numbers(false), compressing(kLargestWithMomentum));
  result_of(plain, {4, 2});
  EXPECT_EQ(result_of(plain, {0, 0}), (Floats{0, 3}));
  EXPECT_EQ(thrown_by([&] { velocity_of(plain); }).code(), Code::InvalidArgument);
}

TEST_F(KeptState, VelocitiesFollowRollbacksOverflowsAndPartialCommits) {
  make_first_step();
  result_of(exchange_, {9, 1});
  EXPECT_EQ(velocity_of(exchange_), (Floats{4, 0}));
  exchange_.rollback();
  result_of(exchange_, {INFINITY, 1});
  exchange_.commit();
  result_of(exchange_, {9, 1});
  exchange_.commit_without(std::vector<std::size_t>{0});
  expect_state_of_first_step();
}

TEST_F(KeptState, AllStateFollowsTheLossScale) {
  EXPECT_FALSE(exchange_.loss_scale());
  exchange_.set_loss_scale(8);
  result_of(exchange_, {4, 2});
  exchange_.set_loss_scale(8);
  EXPECT_TRUE(exchange_.progress().is_open);
  for (const double scale : {0.0, HUGE_VAL, 2.0}) exchange_.set_loss_scale(scale);
  EXPECT_EQ(exchange_.loss_scale(), 2);
  expect_state_of_first_step(0.25F);
}

TEST_F(KeptState, ALoadNeedsTheStoredScaleAndVelocities) {
  exchange_.set_loss_scale(8);
  make_first_step();
  const Floats velocity = velocity_of(exchange_);
  exchange_.load(exchange_.save());
  EXPECT_FALSE(exchange_.loss_scale());
  EXPECT_EQ(velocity_of(exchange_), (Floats{0, 0}));
  exchange_.set_velocity(0, velocity.data());
  for (const double scale : {8, 16}) exchange_.set_loss_scale(scale);
  expect_state_of_first_step(2);
}

TEST_F(KeptState, ACopyUndoesSeveralStepsInThePresentScale) {
  exchange_.set_loss_scale(1);
  make_first_step();
  exchange_.mark();
  exchange_.keep_copy(true);
  result_of(exchange_, {9, 1});
  EXPECT_TRUE(exchange_.progress().can_roll_back());
  EXPECT_EQ(thrown_by([&] { exchange_.load_copy(); }).code(), Code::InvalidState);
  result_of(exchange_, {1, 7});
  exchange_.set_loss_scale(4);
  const ExchangeProgress progress = exchange_.progress();
  EXPECT_TRUE(progress.unapplied == 2 && progress.has_copy && !progress.can_roll_back());
  exchange_.load_copy();
  EXPECT_EQ(exchange_.progress().unapplied, 0U);
  expect_state_of_first_step(4);
}

TEST_F(KeptState, OutlivesPlansThatLackItsGradient) {
  result_of(exchange_, {4, 2});
  exchange_.release();
  EXPECT_EQ(thrown_by([&] { exchange_.commit(); }).code(), Code::InvalidState);
  Model larger = pair_of_numbers();
  larger.push_back(gradient("b", 0));
  exchange_.replan(world_[0], larger, compressing("sign+ef"), false);
  exchange_.replan(world_[0], pair_of_numbers(), compressing(kLargestWithMomentum));
  expect_state_of_first_step();
  EXPECT_EQ(exchange_.statistics().steps, 2U);
  EXPECT_TRUE(exchange_.kept().empty());
}

TEST_F(KeptState, ADroppedMomentumReturnsToTheOptimizerAndTheResidualCountsOnce) {
  make_first_step();
  exchange_.drop_state();
  EXPECT_FALSE(exchange_.has_state());
  Floats velocity{4, 0};  // of SGD
  Floats moved = velocity;
  for (int step = 0; step < 30; ++step) {
    Floats owed = exchange_.take_owed(0);
    EXPECT_EQ(owed.empty(), step > 1);
    owed.resize(2);
    for (std::size_t i = 0; i < 2; ++i) moved[i] += velocity[i] = velocity[i] / 2 + owed[i];
  }
  EXPECT_NEAR(moved[0], 4, 1e-6);  // The compressor has masked the velocity of what it had sent.
  EXPECT_NEAR(moved[1], 4, 1e-6);  // This is what dense training gives.
}

TEST(DroppedState, KeepsAnUnbiasedCodecAndReplacesOthers) {
  constexpr const char* kBytes = "lean:bits=8";
  Model model{gradient("a", 600)};
  model[0].shape = {20, 30};
  World world = make_world(1);
  const std::pair<const char*, const char*> cases[] = {{"preset:small", "lean:bits=4"},
                                                       {"preset:safe", kBytes},
                                                       {"lean:bits=3+ef21", "lean:bits=3"},
                                                       {"powersgd", kBytes},
                                                       {"topk+ef21", kBytes},
                                                       {"fp16+ef", "none"},
                                                       {"topk:ratio=0.5+ef", "none"},
                                                       {"lean", "lean:bits=4"},
                                                       {"terngrad", "terngrad:clip=2.5"}};
  for (const auto& [spec, after] : cases) {
    GradientExchange exchange(world[0], model, compressing(spec));
    exchange.set_step(5);
    exchange.drop_state();
    EXPECT_FALSE(exchange.remembers()) << spec;
    EXPECT_EQ(tersum::Checkpoint(exchange.save()).step(), 5U);
    exchange.replan(world[0], model, compressing(spec));
    EXPECT_EQ(exchange.compressor(0), after) << spec;
  }
  for (const char* spec : {"dgc", "demo", "signsgd:momentum=0.9", "topk+ef+momentum=0.9"}) {
    GradientExchange exchange(world[0], model, compressing(spec));
    EXPECT_FALSE(exchange.can_drop_state()) << spec;
    EXPECT_EQ(thrown_by([&] { exchange.drop_state(); }).code(), Code::InvalidState);
  }
}

/// What has arrived in two steps and what is owed are together the sum of the gradients.
void expect_that_nothing_is_lost(const std::string& hosts, const char* spec, ReduceOp op,
                                 std::optional<int> owner) {
  Model model{gradient("a", 600)};
  model[0].shape = {20, 30};
  model[0].owner = owner;
  ExchangeOptions options = compressing(spec);
  options.op = op;
  options.residuals_by_host = true;
  World world = make_hosts(hosts);
  const int ranks = static_cast<int>(hosts.size());
  each_rank(ranks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    Floats lacking(600);
    for (std::uint64_t step = 0; step < 2; ++step) {
      Tensors tensors = gradients_of(model, rank, step);
      run_step(exchange, {0}, tensors);
      const auto all = each_of(gradients_of_all(model, ranks, step), 0);
      const Floats right = as_floats(DType::Float32, reduced(DType::Float32, op, all, 600));
      const Floats found = as_floats(DType::Float32, tensors[0]);
      for (std::size_t i = 0; i < lacking.size(); ++i) lacking[i] += right[i] - found[i];
    }
    exchange.drop_state();
    const Floats owed = exchange.take_owed(0);
    ASSERT_EQ(owed.size(), owner.value_or(rank) == rank ? 600U : 0U);
    const float largest = std::ranges::max(lacking);
    for (std::size_t i = 0; i < owed.size(); ++i)
      ASSERT_NEAR(owed[i], lacking[i], 1e-3 * largest) << spec << " on " << hosts;
  });
}

TEST(DroppedState, OwesWhatHasNotArrived) {
  for (const char* hosts : {"abc", "abb"}) {
    for (const char* spec : {"preset:small", "topk:ratio=0.1+ef", "powersgd:rank=1+ef"}) {
      expect_that_nothing_is_lost(hosts, spec, ReduceOp::Average, std::nullopt);
      expect_that_nothing_is_lost(hosts, spec, ReduceOp::Sum, 2);
    }
  }
}

TEST(LoadedResiduals, AreDroppedOnlyWhereTheSizeHasChanged) {
  World world = make_world(1);
  const ExchangeOptions options = compressing("topk:k=1+ef");
  GradientExchange before(world[0], {gradient("a", 2), gradient("b", 2)}, options);
  Floats other{4, 3};
  before.submit("b", other);
  result_of(before, {4, 2});
  before.commit();
  GradientExchange after(world[0], {gradient("a", 2), gradient("b", 3)}, options);
  after.load(before.save());
  other.assign(3, 0);
  after.submit("b", other);
  EXPECT_EQ(result_of(after, {0, 0}), (Floats{0, 2}));
  after.commit();
  EXPECT_EQ(other, (Floats{0, 0, 0}));
}

TEST(WholeCheckpoints, AreFetchedAndHandedOutInCpp) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    GradientExchange exchange(communicator, pair_of_numbers(), compressing("topk:k=1+ef"));
    exchange.offer_state();
    result_of(exchange, {9, static_cast<float>(rank)});
    exchange.commit();
    const SavedStates fetched = exchange.fetch();
    EXPECT_EQ(fetched.saved.size(), rank == 0 ? 2U : 1U);
    std::vector<std::span<const std::byte>> read;
    if (rank == 0) read.assign(fetched.saved.begin(), fetched.saved.end());
    EXPECT_EQ(tersum::hand_out(communicator, read).saved, std::vector<Bytes>{exchange.save()});
  });
}

TEST(HeldDeadlines, BeginWhenTheyAreReleased) {
  using namespace std::chrono_literals;
  Config config = quiet();
  config.timeout = 300ms;
  World world = make_world(2, config);
  std::latch both(2);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], pair_of_numbers());
    Floats values{2, 4};
    exchange.hold_deadlines(true);
    if (rank == 1)
      std::this_thread::sleep_for(3 * config.timeout);  // This is the pause under test.
    const Work work = exchange.submit("a", values);
    while (!work.done()) std::this_thread::yield();
    EXPECT_TRUE(work.status().is_ok()) << work.status().message();
    exchange.hold_deadlines(false);
    if (rank == 0) {
      const Work alone = exchange.submit("a", values);
      EXPECT_EQ(thrown_by([&] { alone.wait(); }).code(), Code::Timeout);
    }
    both.arrive_and_wait();
  });
}

}  // namespace
}  // namespace tersum::test
