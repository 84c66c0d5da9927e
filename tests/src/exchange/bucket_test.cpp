// Gradients that are handed over together, and steps that begin before the last one has ended.
#include <gtest/gtest.h>

#include <latch>
#include <string>
#include <vector>

#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

constexpr int kThree = 3;

std::vector<Submission> bucket_of(const std::vector<std::size_t>& order, Tensors& tensors) {
  std::vector<Submission> bucket;
  for (const std::size_t g : order) bucket.push_back({g, tensors[g].data()});
  return bucket;
}

class Buckets : public ::testing::TestWithParam<std::string> {};
INSTANTIATE_TEST_SUITE_P(With, Buckets, ::testing::Values("none", "topk:ratio=0.1+ef", "qint+ef"),
                         [](const auto& test) { return spec_name(test.param); });

TEST_P(Buckets, GiveWhatSingleGradientsGive) {
  const Model model = odd_model();
  const ExchangeOptions options = compressing(GetParam());
  World world = make_world(kThree), other = make_world(kThree);
  const auto expected = train(world, model, options, 3);
  each_rank(kThree, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(other[r], model, options);
    const auto order = backward_order(model);
    const std::vector<std::size_t> first(order.begin(), order.begin() + 3),
        rest(order.begin() + 3, order.end());
    for (std::uint64_t step = 0; step < 3; ++step) {
      Tensors tensors = gradients_of(model, rank, step);
      const Work early = exchange.submit(bucket_of(first, tensors));
      const Work late = exchange.submit(bucket_of(rest, tensors));
      exchange.wait(rest.front());
      late.wait();
      EXPECT_TRUE(succeeds(early));
      EXPECT_EQ(early.stage(), Stage::Done);
      EXPECT_EQ(tensors, expected[r][step]) << "step " << step;
    }
    EXPECT_EQ(exchange.statistics().steps, 3u);
  });
}

TEST(Buckets, AreTakenWholeOrNotAtAll) {
  const Model model = odd_model();
  World world = make_world(1);
  GradientExchange exchange(world[0], model, compressing("topk:ratio=0.1+ef"));
  Tensors tensors = gradients_of(model, 0, 0);
  const auto refused = [&](std::vector<Submission> bucket, Code code, const std::string& word) {
    const Status status = thrown_by([&] { exchange.submit(bucket); });
    EXPECT_EQ(status.code(), code) << status.to_string();
    EXPECT_NE(status.message().find(word), std::string::npos) << status.message();
  };
  refused({}, Code::InvalidArgument, "no gradient");
  refused({{0, tensors[0].data()}, {99, tensors[1].data()}}, Code::InvalidArgument, "99");
  refused({{0, tensors[0].data()}, {1, nullptr}}, Code::InvalidArgument, "layer1.weight");
  refused({{0, tensors[0].data()}, {2, tensors[2].data()}, {0, tensors[0].data()}},
          Code::InvalidState, "layer0.weight");
  exchange.submit(bucket_of(backward_order(model), tensors)).wait();
  exchange.commit();
}

TEST(Buckets, EndWithTheErrorOfOneGradient) {
  const Model model = odd_model();
  World world = make_world(2);
  std::latch submitted(1);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model,
                              compressing("topk:ratio=0.1+ef"));
    Tensors tensors = gradients_of(model, rank, 0);
    const Tensors before = tensors;
    if (rank == 1) submitted.wait();
    if (rank == 0) {
      const Work work = exchange.submit(bucket_of(backward_order(model), tensors));
      submitted.count_down();
      EXPECT_EQ(outcome(work).code(), Code::Aborted);
      EXPECT_EQ(tensors, before);
    }
    exchange.rollback();
  });
}

/// The host never waits: each step's gradients are handed over as soon as they are there.
TEST(StepsAhead, GiveWhatStepsWithWaitsGive) {
  constexpr std::uint64_t kSteps = 6;
  const Model model = odd_model();
  for (const char* spec : {"none", "topk:ratio=0.1+ef", "qint:bits=4+ef+momentum=0.9"}) {
    const ExchangeOptions options = compressing(spec);
    World world = make_world(kThree), other = make_world(kThree);
    const auto expected = train(world, model, options, kSteps);
    each_rank(kThree, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(other[r], model, options);
      std::vector<Tensors> steps;
      std::vector<Work> works;
      for (std::uint64_t step = 0; step < kSteps; ++step)
        steps.push_back(gradients_of(model, rank, step));
      for (Tensors& tensors : steps)
        for (const std::size_t g : backward_order(model))
          works.push_back(exchange.submit(g, tensors[g].data()));
      for (const Work& work : works) EXPECT_TRUE(succeeds(work));
      EXPECT_EQ(steps, expected[r]) << spec;
      exchange.commit();
      EXPECT_EQ(exchange.statistics().steps, kSteps);
    });
  }
}

/// Rank 0 has come to the third step when the second one fails: all discard the second.
TEST(StepsAhead, FailWithTheStepBeforeThem) {
  const Model model = odd_model();
  const ExchangeOptions options = compressing("topk:ratio=0.1+ef");
  World world = make_world(2), other = make_world(2);
  const auto expected = train(world, model, options, 3);
  std::latch submitted(1);
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(other[r], model, options);
    Tensors tensors = gradients_of(model, rank, 0);
    run_step(exchange, backward_order(model), tensors);
    EXPECT_EQ(tensors, expected[r][0]);
    if (rank == 1) submitted.wait();
    if (rank == 0) {
      Tensors second = gradients_of(model, rank, 1), third = gradients_of(model, rank, 2);
      const Tensors before = third;
      const Work pending = exchange.submit(bucket_of(backward_order(model), second));
      const Work ahead = exchange.submit(bucket_of(backward_order(model), third));
      submitted.count_down();
      EXPECT_EQ(outcome(pending).code(), Code::Aborted);
      EXPECT_EQ(outcome(ahead).code(), Code::Aborted);
      EXPECT_EQ(third, before);
    }
    exchange.rollback();
    EXPECT_EQ(exchange.statistics().steps, 1u);
    for (std::uint64_t step = 1; step < 3; ++step) {
      tensors = gradients_of(model, rank, step);
      run_step(exchange, backward_order(model), tensors);
      EXPECT_EQ(tensors, expected[r][step]) << "step " << step;
    }
  });
}

/// What is discarded is the step of the last submit(); the one before counts.
TEST(StepsAhead, AreRolledBackAlone) {
  const Model model = odd_model();
  const ExchangeOptions options = compressing("topk:ratio=0.1+ef");
  World world = make_world(kThree), other = make_world(kThree);
  const auto expected = train(world, model, options, 2);
  each_rank(kThree, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(other[r], model, options);
    Tensors first = gradients_of(model, rank, 0), other_one = gradients_of(model, rank, 9);
    exchange.submit(bucket_of(backward_order(model), first));
    exchange.submit(0, other_one[0].data());
    exchange.rollback();
    EXPECT_EQ(first, expected[r][0]);
    Tensors second = gradients_of(model, rank, 1);
    run_step(exchange, backward_order(model), second);
    EXPECT_EQ(second, expected[r][1]);
  });
}

}  // namespace
}  // namespace tersum::test
