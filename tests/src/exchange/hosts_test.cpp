// The hierarchical exchange in host memory: the ranks of a host add up first, and send one copy.
#include <gtest/gtest.h>

#include <atomic>
#include <string>
#include <vector>

#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

constexpr const char* kLean = "preset:lean";

ExchangeOptions with_host_residuals(const std::string& spec) {
  ExchangeOptions options = compressing(spec);
  options.residuals_by_host = true;
  return options;
}

class ByHost : public testing::TestWithParam<std::string> {
 protected:
  void expect_results_of_hosts(const Model& model, const ExchangeOptions& options) {
    SCOPED_TRACE(*options.compressor);
    EXPECT_TRUE(train(world_, model, options, 3, true) ==
                results_by_host(GetParam(), model, options, 3));
  }
  int ranks() const { return static_cast<int>(GetParam().size()); }

  World world_ = make_hosts(GetParam());
};
INSTANTIATE_TEST_SUITE_P(On, ByHost, testing::Values("aabb", "abcabc", "abb", "abbabb"),
                         [](const auto& test) { return test.param; });

TEST_P(ByHost, WithoutStateHostsExchangeTheirSums) {
  for (const DType dtype : {DType::Float32, DType::BFloat16}) {
    expect_results_of_hosts(odd_model(dtype), compressing(kLean));
    expect_results_of_hosts(with_owners(odd_model(dtype), ranks()), compressing(kLean));
    expect_results_of_hosts(odd_model(dtype), compressing("lean:bits=2"));
    expect_results_of_hosts(with_owners(odd_model(dtype), ranks()), compressing("lean:bits=1"));
    expect_results_of_hosts(with_owners(odd_model(dtype), ranks()), compressing("none"));
  }
}

TEST_P(ByHost, WithResidualsOfHostsToo) {
  for (const char* spec : {"qint:bits=4,block=96+ef", "topk:ratio=0.05+ef", "fp16+ef"}) {
    expect_results_of_hosts(odd_model(), with_host_residuals(spec));
    expect_results_of_hosts(with_owners(odd_model(), ranks()), with_host_residuals(spec));
  }
}

TEST_P(ByHost, EveryScheduleGivesTheSameBits) {
  for (const char* spec : {kLean, "lean:bits=2", "fp16"}) {
    for (const char* policy : {"fifo", "dear"}) {
      ExchangeOptions options = compressing(spec);
      options.policy = policy;
      options.op = ReduceOp::Sum;
      options.credit_bytes = 8192;
      options.in_place = true;
      expect_results_of_hosts(odd_model(), options);
    }
  }
}

TEST_P(ByHost, RanksKeepTheirOwnResidualsUnlessAsked) {
  World flat = make_world(ranks());
  const ExchangeOptions options = compressing("qint:bits=4+ef");
  EXPECT_TRUE(train(world_, odd_model(), options, 2) == train(flat, odd_model(), options, 2));
}

TEST_P(ByHost, AStepThatOneRankGivesUpIsRepeated) {
  const Model model = odd_model();
  const ExchangeOptions options = with_host_residuals("qint:bits=4+ef");
  const auto expected = results_by_host(GetParam(), model, options, 3);
  each_rank(ranks(), [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world_[r], model, options);
    for (std::uint64_t step = 0; step < 3; ++step) {
      const bool gives_up = r == step;
      Tensors tensors = gradients_of(model, rank, step);
      for (std::size_t g = gives_up ? model.size() / 2 : 0; g < model.size(); ++g)
        exchange.submit(g, tensors[g].data());
      if (!gives_up) {
        EXPECT_EQ(thrown_by([&] { exchange.wait_all(); }).code(), Code::Aborted);
      }
      exchange.rollback();
      tensors = gradients_of(model, rank, step);
      run_step(exchange, backward_order(model), tensors);
      EXPECT_TRUE(tensors == expected[r][step]) << "step " << step;
    }
  });
}

TEST_P(ByHost, SkippedGradientsLeaveTheOthersAsTheyAre) {
  const Model model = odd_model();
  const auto expected = results_by_host(GetParam(), model, compressing(kLean), 1);
  each_rank(ranks(), [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world_[r], model, compressing(kLean));
    Tensors tensors = gradients_of(model, rank, 0);
    for (const std::size_t g : {1u, 4u, 7u}) exchange.submit(g, tensors[g].data());
    exchange.skip_rest();
    exchange.commit();
    for (const std::size_t g : {1u, 4u, 7u}) EXPECT_EQ(tensors[g], expected[r][0][g]) << g;
  });
}

TEST(HostLinks, CarryOneCopyHoweverManyRanksAHostHas) {
  constexpr std::size_t kCount = std::size_t{1} << 18;
  const auto copy = static_cast<double>(make_compressor(kLean)->max_payload_bytes(kCount));
  for (const std::string hosts : {"ab", "aabb", "aaaabbbb"}) {
    const auto ranks = static_cast<int>(hosts.size());
    Model shards;
    for (int rank = 0; rank < ranks; ++rank)
      shards.push_back(
          gradient(std::to_string(rank), kCount / hosts.size(), DType::BFloat16, rank));
    World world = make_hosts(hosts);
    const auto sent_by_a_host = [&](const Model& model) {
      std::atomic<std::uint64_t> sent = 0;
      each_rank(ranks, [&](int rank) {
        ExchangeOptions options;
        options.compressor = kLean;
        GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
        Tensors tensors = gradients_of(model, rank, 0);
        run_step(exchange, backward_order(model), tensors);
        if (rank < ranks / 2) sent += exchange.statistics().link_sent_bytes;
      });
      return static_cast<double>(sent);
    };
    EXPECT_NEAR(sent_by_a_host({gradient("all", kCount, DType::BFloat16)}), copy, copy / 50);
    EXPECT_NEAR(sent_by_a_host(with_owners(shards, ranks)), copy / 2, copy / 100);
  }
}

TEST(HostResiduals, RanksThatDifferAreRefused) {
  World world = make_hosts("aabb");
  each_rank(4, [&](int rank) {
    ExchangeOptions options = compressing("qint+ef");
    options.residuals_by_host = rank > 0;
    const Status status = thrown_by(
        [&] { GradientExchange(world[static_cast<std::size_t>(rank)], odd_model(), options); });
    EXPECT_EQ(status.code(), Code::Mismatch);
    EXPECT_NE(status.message().find("residuals_by_host"), std::string::npos);
  });
}

/// Where a job runs, and who keeps its residuals.
struct Placement {
  std::string hosts;
  bool by_host;
};

/// One step, a checkpoint, and steps of zeros in another job, until nothing is owed. Returns the sum
/// of all results.
std::vector<double> all_that_arrives(const Placement& before, const Placement& after,
                                     const Model& model, ExchangeOptions options) {
  const Gradient& only = model.front();
  std::vector<double> total(only.count);
  const auto step = [&](GradientExchange& exchange, int rank, Tensors tensors) {
    run_step(exchange, {0}, tensors);
    if (rank != only.owner.value_or(0)) return;
    const auto values = as_floats(only.dtype, tensors[0]);
    for (std::size_t i = 0; i < values.size(); ++i) total[i] += values[i];
  };
  std::vector<Bytes> saved(before.hosts.size());
  World first = make_hosts(before.hosts);
  options.residuals_by_host = before.by_host;
  each_rank(static_cast<int>(first.size()), [&](int rank) {
    GradientExchange exchange(first[static_cast<std::size_t>(rank)], model, options);
    step(exchange, rank, gradients_of(model, rank, 0));
    saved[static_cast<std::size_t>(rank)] = exchange.save();
  });
  const std::vector<std::span<const std::byte>> all(saved.begin(), saved.end());
  World second = make_hosts(after.hosts);
  options.residuals_by_host = after.by_host;
  each_rank(static_cast<int>(second.size()), [&](int rank) {
    GradientExchange exchange(second[static_cast<std::size_t>(rank)], model, options);
    exchange.load(all);
    for (int i = 0; i < 12; ++i) step(exchange, rank, {Bytes(only.count * sizeof(float))});
  });
  return total;
}

TEST(HostResiduals, NothingIsLostWhenRanksOrHostsChange) {
  const std::pair<Placement, Placement> moves[] = {
      {{"aabb", false}, {"aabb", true}}, {{"aabb", true}, {"aabb", false}},
      {{"aabb", true}, {"aabb", true}},  {{"aabb", true}, {"abab", true}},
      {{"aaab", true}, {"abcd", true}},  {{"aabb", true}, {"aabbcc", true}},
      {{"abc", false}, {"aabbb", true}}, {{"aaabbb", true}, {"aa", true}}};
  for (const auto& [before, after] : moves) {
    for (const ReduceOp op : {ReduceOp::Average, ReduceOp::Sum}) {
      for (const std::optional<int> owner : {std::optional<int>(), std::optional(1)}) {
        SCOPED_TRACE(before.hosts + " to " + after.hosts + (owner ? " with an owner" : ""));
        Model model = {gradient("weight", 5000)};
        model[0].owner = owner;
        ExchangeOptions options = compressing("qint:bits=4,block=64+ef");
        options.op = op;
        const auto inputs = gradients_of_all(model, static_cast<int>(before.hosts.size()), 0);
        const auto exact =
            as_floats(DType::Float32, reduced(DType::Float32, op, each_of(inputs, 0), 5000));
        const std::vector<double> arrived = all_that_arrives(before, after, model, options);
        double error = 0, size = 0;
        for (std::size_t i = 0; i < exact.size(); ++i) {
          error += std::abs(arrived[i] - exact[i]);
          size += std::abs(exact[i]);
        }
        EXPECT_LT(error, 1e-5 * size);
      }
    }
  }
}

// Two hosts send one payload each. More hosts send the sums back with one bit more.
TEST(HostLinks, CarryTheBitsOfNarrowLean) {
  constexpr std::size_t kCount = std::size_t{1} << 18;
  const Model model{gradient("all", kCount)};
  for (const auto& [hosts, bits] :
       {std::pair<std::string, double>{"ab", 2.25}, {"abcd", 0.75 * (2.25 + 3.25)}}) {
    World world = make_hosts(hosts);
    each_rank(static_cast<int>(hosts.size()), [&, bytes = bits * kCount / 8](int rank) {
      ExchangeOptions options;
      options.compressor = "lean:bits=2";
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, backward_order(model), tensors);
      EXPECT_NEAR(static_cast<double>(exchange.statistics().link_sent_bytes), bytes, bytes / 50);
    });
  }
}

TEST(WithoutState, TheStepIsAllThatAResumedRunNeeds) {
  const Model model = odd_model();
  World world = make_hosts("aabb");
  const auto expected = train(world, model, compressing(kLean), 3);
  each_rank(4, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    EXPECT_TRUE(GradientExchange(world[r], model, compressing("preset:small")).has_state());
    GradientExchange exchange(world[r], model, compressing(kLean));
    EXPECT_FALSE(exchange.has_state());
    exchange.set_step(2);
    Tensors tensors = gradients_of(model, rank, 2);
    run_step(exchange, backward_order(model), tensors);
    EXPECT_TRUE(tensors == expected[r][2]);
  });
}

}  // namespace
}  // namespace tersum::test
