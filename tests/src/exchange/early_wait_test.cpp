// Waits for a gradient whose bucket still lacks other gradients.
#include <gmock/gmock.h>

#include <barrier>
#include <string>
#include <thread>
#include <vector>

#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

using ::testing::HasSubstr;

/// Waits for each gradient before it submits the next, in another way in each step.
void run_step_one_by_one(GradientExchange& exchange, Tensors& tensors, std::uint64_t step) {
  for (std::size_t g = tensors.size(); g-- > 0;) {
    const Work work = exchange.submit(g, tensors[g].data());
    if (step % 3 == 0)
      exchange.wait(g);
    else if (step % 3 == 1)
      exchange.wait_all();
    else
      ASSERT_TRUE(succeeds(work));
  }
  exchange.commit();
}

void expect_results_of_whole_buckets(World& world, const Model& model,
                                     const ExchangeOptions& options) {
  each_rank(static_cast<int>(world.size()), [&](int rank) {
    const Communicator& ranks = world[static_cast<std::size_t>(rank)];
    GradientExchange early(ranks, model, options), whole(ranks, model, options);
    for (std::uint64_t step = 0; step < 3; ++step) {
      Tensors tensors = gradients_of(model, rank, step), expected = tensors;
      run_step_one_by_one(early, tensors, step);
      run_step(whole, backward_order(model), expected);
      for (std::size_t g = 0; g < model.size(); ++g) {
        if (model[g].owner.value_or(rank) != rank) continue;
        EXPECT_TRUE(tensors[g] == expected[g]) << *options.compressor << " " << model[g].key;
      }
    }
    EXPECT_TRUE(early.save() == whole.save()) << *options.compressor;
    EXPECT_GT(early.statistics().slices, whole.statistics().slices);
  });
}

TEST(EarlyWait, EveryMethodGivesTheResultsAndResidualsOfWholeBuckets) {
  World world = make_world(3);
  for (const std::string& spec : registered_specs()) {
    ExchangeOptions options = compressing(spec);
    options.slice_bytes = 20'000;
    expect_results_of_whole_buckets(world, odd_model(), options);
  }
}

TEST(EarlyWait, SoDoHostsOwnersAndBucketsThatReachAcrossBiases) {
  for (const std::string hosts : {"a", "ab", "aabb", "aabcc"}) {
    World world = make_hosts(hosts);
    for (const std::string spec : {"none", "preset:lean", "preset:small", "preset:tiny"}) {
      SCOPED_TRACE(hosts);
      ExchangeOptions options;
      options.compressor = spec;
      options.residuals_by_host = options.relay_sums = true;
      Model model = model_with_biases(3, DType::BFloat16);
      expect_results_of_whole_buckets(world, model, options);
      for (Gradient& one : model) one.owner = 0;
      expect_results_of_whole_buckets(world, model, options);
    }
  }
}

TEST(EarlyWait, TheRestMayBeSkippedOrRolledBack) {
  const Model model = model_with_biases(2);
  World world = make_world(3);
  std::barrier all(3);
  each_rank(3, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing("qint+ef"));
    std::vector<Bytes> results;
    for (const bool rolls_back : {true, false}) {
      Tensors tensors = gradients_of(model, rank, 0);
      EXPECT_TRUE(succeeds(exchange.submit(2, tensors[2].data())));
      results.push_back(tensors[2]);
      all.arrive_and_wait();  // a rollback here would end the wait there
      rolls_back ? exchange.rollback() : exchange.skip_rest();
    }
    exchange.commit();
    EXPECT_TRUE(results[0] == results[1]);
  });
}

// Whether the ranks split a slice depends on who is faster, and no result does.
TEST(EarlyWait, OtherThreadsMaySubmitTheRestMeanwhile) {
  const Model model = model_with_biases(2);
  const ExchangeOptions options = compressing("qint+ef");
  World world = make_world(3);
  const auto expected = train(world, model, options, 30);
  each_rank(3, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, options);
    for (std::uint64_t step = 0; step < 30; ++step) {
      Tensors tensors = gradients_of(model, rank, step);
      std::vector<std::jthread> threads;
      for (std::size_t g = 0; g < model.size(); ++g)
        threads.emplace_back(
            [&, g] { EXPECT_TRUE(succeeds(exchange.submit(g, tensors[g].data()))); });
      threads.clear();
      exchange.commit();
      EXPECT_TRUE(tensors == expected[r][step]) << step;
    }
  });
}

TEST(EarlyWait, ItFailsWithTheRemedyIfTheGradientCannotLeaveAlone) {
  const Model model{gradient("first", 100), gradient("second", 100)};
  const std::vector<std::string> remedies{"TERSUM_BUCKET_BYTES=1", "TERSUM_POLICY=priority"};
  each_rank(2, [&](int way) {  // both at once, since each waits for a second thread in vain
    World world = make_world(2);
    ExchangeOptions options;
    if (way == 1) options.policy = "dear";
    each_rank(2, [&](int rank) {
      Communicator& ranks = world[static_cast<std::size_t>(rank)];
      GradientExchange exchange(ranks, model, options);
      Tensors tensors = gradients_of(model, rank, 0);
      const bool fills_bucket = way == 0 && rank == 1;
      const Work work = exchange.submit("second", tensors[1].data());
      if (fills_bucket) exchange.submit("first", tensors[0].data());
      ranks.barrier().wait();
      if (!fills_bucket) {
        const Status status = thrown_by([&] { work.wait(); });
        EXPECT_EQ(status.code(), Code::InvalidState);
        EXPECT_THAT(status.message(), HasSubstr("has submitted first"));
        EXPECT_THAT(status.message(), HasSubstr(remedies[static_cast<std::size_t>(way)]));
        exchange.submit("first", tensors[0].data());
      }
      exchange.commit();
      EXPECT_EQ(tensors[1], reduced(DType::Float32, ReduceOp::Average,
                                    each_of(gradients_of_all(model, 2, 0), 1), 100));
    });
  });
}

}  // namespace
}  // namespace tersum::test
