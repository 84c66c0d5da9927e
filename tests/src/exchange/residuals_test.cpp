// What a checkpoint says about itself, residuals by name, and exchanges that start anew.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "src/exchange_support.hpp"
#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

template <class Call>
Reason reason_of(const Call& call) {
  try {
    call();
  } catch (const CheckpointError& error) {
    EXPECT_EQ(error.code(), Code::InvalidArgument);
    return error.reason();
  }
  ADD_FAILURE() << "it was not refused";
  return Reason::None;
}

/// Over all ranks: the gradients of two steps, minus their results, minus the saved residuals.
void expect_that_residuals_are_the_rest(const std::string& hosts, ReduceOp op) {
  const Model model{gradient("a", 700), gradient("b", 300, DType::Float32, 1)};
  ExchangeOptions options = compressing("qint:bits=4,block=64+ef");
  options.op = op;
  options.residuals_by_host = true;
  World world = make_hosts(hosts);
  const int ranks = static_cast<int>(hosts.size());
  std::vector<std::vector<double>> rests(hosts.size(), std::vector<double>(model[0].count));
  each_rank(ranks, [&](int rank) {
    auto& rest = rests[static_cast<std::size_t>(rank)];
    const auto add = [&](std::span<const float> values, double weight) {
      for (std::size_t i = 0; i < rest.size(); ++i) rest[i] += weight * values[i];
    };
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    for (std::uint64_t step = 0; step < 2; ++step) {
      Tensors tensors = gradients_of(model, rank, step);
      add(as_floats(DType::Float32, tensors[0]), 1);
      run_step(exchange, backward_order(model), tensors);
      add(as_floats(DType::Float32, tensors[0]), op == ReduceOp::Sum ? -1.0 / ranks : -1);
    }
    const Bytes saved = exchange.save();
    const tersum::Checkpoint checkpoint(saved);
    EXPECT_EQ(checkpoint.rank(), rank);
    EXPECT_EQ(checkpoint.size(), ranks);
    EXPECT_EQ(checkpoint.step(), 2u);
    EXPECT_EQ(checkpoint.sums(), op == ReduceOp::Sum);
    EXPECT_TRUE(checkpoint.has_state());
    ASSERT_EQ(checkpoint.residuals().size(), 2u);
    EXPECT_EQ(checkpoint.residuals()[1].key, "b");
    add(checkpoint.residuals()[0].values, -1);
  });
  const auto some = as_floats(DType::Float32, gradients_of(model, 0, 0)[0]);
  for (std::size_t i = 0; i < model[0].count; ++i) {
    double sum = 0;
    for (const auto& rest : rests) sum += rest[i];
    ASSERT_NEAR(sum, 0, 1e-5 * std::ranges::max(some)) << hosts << ", element " << i;
  }
}

TEST(SavedResiduals, AreAllThatWasNotDelivered) {
  for (const char* hosts : {"abc", "aabb"})
    for (const ReduceOp op : {ReduceOp::Average, ReduceOp::Sum})
      expect_that_residuals_are_the_rest(hosts, op);
}

TEST(SavedResiduals, AreNoneWithoutErrorFeedback) {
  World world = make_world(1);
  for (const std::string spec : {"qint", "sign+ef21"}) {
    const Bytes saved = GradientExchange(world[0], odd_model(), compressing(spec)).save();
    EXPECT_EQ(tersum::Checkpoint(saved).has_state(), spec != "qint");
    EXPECT_TRUE(tersum::Checkpoint(saved).residuals().empty());
  }
}

TEST(GivenResiduals, ComeWithTheNextGradientAndReplaceAllOthers) {
  World world = make_world(1);
  const Model model{gradient("a", 2), gradient("b", 2, DType::Float32, 1)};
  GradientExchange exchange(world[0], model, compressing("topk:ratio=0.5+ef"));
  std::vector<float> a, b;
  const auto step = [&](const std::vector<float>& values) {
    exchange.submit("a", a = values);
    exchange.submit("b", b = values);
    exchange.commit();
  };
  step({1, 2});
  const std::vector<float> owed{0, 5};
  exchange.set_residuals(std::vector<Residual>{{"b", owed}});
  step({0, 0});
  EXPECT_EQ(a, std::vector<float>({0, 0}));
  EXPECT_EQ(b, owed);
  const Bytes saved = exchange.save();
  EXPECT_EQ(tersum::Checkpoint(saved).step(), 2u);

  const std::vector<std::vector<Residual>> wrong{
      {{"c", owed}}, {{"a", std::span(owed).first(1)}}, {{"a", owed}, {"a", owed}}};
  for (const auto& residuals : wrong)
    EXPECT_EQ(thrown_by([&] { exchange.set_residuals(residuals); }).code(), Code::InvalidArgument);
}

TEST(ResetExchange, IsAsNew) {
  World world = make_world(2);
  Model model = odd_model();
  model[0].shape = {60, 50};
  for (const std::string& spec : registered_specs()) {
    each_rank(2, [&](int rank) {
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing(spec));
      const Bytes unused = exchange.save();
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, backward_order(model), tensors);
      exchange.reset();
      EXPECT_TRUE(exchange.save() == unused) << spec;
    });
  }
}

TEST(RefusedCheckpoints, SayWhy) {
  World alone = make_world(1), pair = make_world(2);
  const ExchangeOptions options = compressing("sign+ef");
  Bytes saved = GradientExchange(alone[0], {gradient("a", 100)}, options).save();
  GradientExchange longer(alone[0], {gradient("a", 101)}, options);
  const std::vector<float> values(100);
  const Residual shorter{"a", values};
  EXPECT_EQ(reason_of([&] { longer.set_residuals({&shorter, 1}); }), Reason::OtherShape);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(pair[static_cast<std::size_t>(rank)], {gradient("a", 100)}, options);
    EXPECT_EQ(reason_of([&] { exchange.load(saved); }), Reason::OtherRank);
  });
  const auto open = [&] { const tersum::Checkpoint checkpoint(saved); };
  saved.back() ^= std::byte{1};
  EXPECT_EQ(reason_of(open), Reason::Damaged);
  saved.front() = std::byte{0};
  EXPECT_EQ(reason_of(open), Reason::NoCheckpoint);
}

}  // namespace
}  // namespace tersum::test
