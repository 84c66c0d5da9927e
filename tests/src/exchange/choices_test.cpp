// Steps without some gradients, results in place or for one rank only, and steps that overflow.
#include <gtest/gtest.h>

#include <cmath>
#include <limits>
#include <string>
#include <vector>

#include "harness/marks.hpp"
#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

constexpr int kAll = 3;

bool is_skipped(std::size_t g) {
  return g == 1 || g == 4;
}

/// The residual of a gradient that is skipped waits; all else goes on.
void expect_that_residuals_wait(const std::string& spec) {
  const Model model = odd_model();
  World world = make_world(kAll);
  std::vector<SerialExchange> expected;
  for (const Gradient& gradient : model) expected.emplace_back(spec, gradient, kAll, 42);
  std::vector<std::vector<Tensors>> results(4, std::vector<Tensors>(kAll));
  each_rank(kAll, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, compressing(spec));
    for (std::uint64_t step = 0; step < 4; ++step) {
      Tensors& tensors = results[step][r] = gradients_of(model, rank, step);
      for (const std::size_t g : backward_order(model))
        if (step % 2 == 0 || !is_skipped(g)) exchange.submit(g, tensors[g].data());
      exchange.skip_rest();
      exchange.wait_all();
      if (step % 2 == 1) {
        EXPECT_EQ(tensors[1], gradients_of(model, rank, step)[1]);
      }
      exchange.commit();
    }
  });
  for (std::uint64_t step = 0; step < 4; ++step) {
    const auto inputs = gradients_of_all(model, kAll, step);
    for (std::size_t g = 0; g < model.size(); ++g) {
      if (step % 2 == 1 && is_skipped(g)) continue;
      const Bytes wanted = expected[g].step(each_of(inputs, g));
      for (const Tensors& tensors : results[step])
        EXPECT_EQ(tensors[g], wanted) << "step " << step << ", gradient " << g;
    }
  }
}

TEST(SkippedGradients, AreAsIfTheStepHadNotBeen) {
  expect_that_residuals_wait("topk:ratio=0.1+ef");
}

TEST(SkippedGradients, LeaveTheSumsOfTheOthersWithTheRanksThatHaveTheirResiduals) {
  expect_that_residuals_wait("qint:bits=4,block=64+ef");
}

TEST(SkippedGradients, MustBeTheSameOnAllRanks) {
  const Model model = odd_model();
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing("none"));
    Tensors tensors = gradients_of(model, rank, 0);
    std::vector<Submission> bucket;
    for (std::size_t g = 0; g < model.size(); ++g)
      if (g != static_cast<std::size_t>(rank) * 2) bucket.push_back({g, tensors[g].data()});
    exchange.submit(bucket);
    exchange.skip_rest();
    EXPECT_EQ(thrown_by([&] { exchange.wait_all(); }).code(), Code::Mismatch);
    exchange.rollback();
  });
}

TEST(MomentumOfTheOptimizer, IsTakenOverByErrorFeedback) {
  World world = make_world(1);
  const auto taken = [&](const std::string& spec, double momentum) {
    ExchangeOptions options = compressing(spec);
    options.momentum = momentum;
    return GradientExchange(world[0], {gradient("g", 100)}, options).momentum(0);
  };
  EXPECT_EQ(taken("sign+ef", 0.9), 0.9);
  EXPECT_EQ(taken("sign+ef+momentum=0", 0.9), 0);
  EXPECT_EQ(taken("sign+ef+momentum=0.5", 0), 0.5);
  EXPECT_EQ(taken("sign", 0.9), 0);
  EXPECT_EQ(taken("qint:bits=4+ef", 0.9), 0);
  EXPECT_EQ(taken("dgc", 0.9), 0.9);
  for (const auto& [spec, momentum] :
       std::vector<std::pair<std::string, double>>{{"sign+ef+momentum=0.5", 0.9},
                                                   {"sign+ef+warmup=2", 0.9},
                                                   {"dgc", 0.5},
                                                   {"sign", 1},
                                                   {"sign", std::nan("")}})
    EXPECT_EQ(thrown_by([&] { taken(spec, momentum); }).code(), Code::InvalidArgument) << spec;
}

class Choices : public ::testing::TestWithParam<std::string> {};
INSTANTIATE_TEST_SUITE_P(With, Choices, ::testing::ValuesIn(registered_specs()),
                         [](const auto& test) { return spec_name(test.param); });

MARK_ONLY(kLong, "*_ef*");
TEST_P(Choices, ResultsInPlaceAreTheSame) {
  for (const DType dtype : {DType::Float32, DType::BFloat16}) {
    const Model model = odd_model(dtype);
    ExchangeOptions options = compressing(GetParam());
    World world = make_world(kAll), other = make_world(kAll);
    const auto expected = train(world, model, options, 2);
    options.in_place = true;
    EXPECT_EQ(train(other, model, options, 2), expected);
  }
}

/// Where one rank's gradient overflows, all see it, and nothing of that step is remembered.
MARK_ONLY(kLong, "*_ef*");
TEST_P(Choices, AStepThatOverflowsLeavesNoTrace) {
  const Model model = odd_model();
  const ExchangeOptions options = compressing(GetParam());
  World world = make_world(kAll);
  each_rank(kAll, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, options);
    Tensors tensors = gradients_of(model, rank, 0);
    run_step(exchange, backward_order(model), tensors);
    const Bytes before = exchange.save();
    for (const float bad : {std::numeric_limits<float>::infinity(), std::nanf("")}) {
      tensors = gradients_of(model, rank, 1);
      if (rank == 1) put(DType::Float32, tensors[4].data(), 5000, bad, 0);
      run_step(exchange, backward_order(model), tensors);
      bool finite = true;
      for (const float value : as_floats(DType::Float32, tensors[4]))
        finite = finite && std::isfinite(value);
      EXPECT_FALSE(finite);
    }
    const Bytes after = exchange.save();
    ASSERT_EQ(after.size(), before.size());
    constexpr std::size_t kHeader = 64;  // counts steps
    EXPECT_TRUE(std::equal(before.begin() + kHeader, before.end(), after.begin() + kHeader));
  });
}

/// A reduce-scatter: each rank has a gradient that it alone gets.
MARK_ONLY(kLong, "*_ef*");
TEST_P(Choices, AnOwnerAloneGetsTheResult) {
  const std::string spec = GetParam();
  for (const DType dtype : {DType::Float32, DType::BFloat16}) {
    Model model;
    for (int rank = 0; rank < kAll; ++rank) {
      model.push_back(gradient("shard" + std::to_string(rank), 5001, dtype));
      model.back().owner = rank;
    }
    World world = make_world(kAll);
    each_rank(kAll, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(world[r], model, compressing(spec));
      for (std::uint64_t step = 0; step < 3; ++step) {
        Tensors tensors = gradients_of(model, rank, step);
        const Tensors before = tensors;
        run_step(exchange, backward_order(model), tensors);
        for (std::size_t g = 0; g < model.size(); ++g)
          if (g != r) {
            EXPECT_EQ(tensors[g], before[g]);
          }
        if (spec != "none") continue;
        const auto inputs = each_of(gradients_of_all(model, kAll, step), r);
        EXPECT_EQ(tensors[r], reduced(dtype, ReduceOp::Average, inputs, model[r].count));
      }
      EXPECT_EQ(exchange.statistics().steps, 3u);
    });
  }
}

TEST(Owners, LeaveTheOthersGradientsAsTheyAreWhenOneIsNotFinite) {
  Model model{gradient("shard", 5001, DType::Float32)};
  model[0].owner = 0;
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing("randomk"));
    std::vector<float> values(5001, 1.0f);
    values[7] = std::numeric_limits<float>::infinity();
    const auto before = values;
    exchange.submit("shard", std::span(values)).wait();
    EXPECT_EQ(values == before, rank == 1);
  });
}

/// Over many steps the owner gets all that was handed over.
TEST(Owners, GetWhatIsOwed) {
  Model model{gradient("shard", 2000)};
  model[0].owner = 1;
  World world = make_world(2);
  constexpr int kSteps = 60;
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model,
                              compressing("topk:ratio=0.1+ef"));
    std::vector<double> sum(model[0].count);
    for (int step = 0; step < kSteps; ++step) {
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, {0}, tensors);
      const auto got = as_floats(DType::Float32, tensors[0]);
      for (std::size_t i = 0; i < sum.size(); ++i) sum[i] += got[i];
    }
    if (rank != 1) return;
    const auto each = as_floats(DType::Float32,
                                reduced(DType::Float32, ReduceOp::Average,
                                        each_of(gradients_of_all(model, 2, 0), 0), model[0].count));
    double error = 0, norm = 0;
    for (std::size_t i = 0; i < sum.size(); ++i) {
      error += std::abs(sum[i] - kSteps * each[i]);
      norm += std::abs(kSteps * each[i]);
    }
    EXPECT_LT(error, 0.3 * norm);
  });
}

TEST(Owners, AreRanksOfTheGroup) {
  World world = make_world(1);
  for (const int bad : {-1, 1}) {
    Model model = odd_model();
    model[2].owner = bad;
    const Status status =
        thrown_by([&] { GradientExchange exchange(world[0], model, compressing("none")); });
    EXPECT_EQ(status.code(), Code::InvalidArgument);
    EXPECT_NE(status.message().find("layer2.weight"), std::string::npos) << status.message();
  }
}

}  // namespace
}  // namespace tersum::test
