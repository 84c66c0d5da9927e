// Methods with rounds or with estimates on hosts of several ranks, where the host is one worker.
#include <gtest/gtest.h>

#include <atomic>
#include <set>
#include <string>
#include <vector>

#include "harness/marks.hpp"
#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

ExchangeOptions by_host(const std::string& spec) {
  ExchangeOptions options = compressing(spec);
  options.residuals_by_host = true;
  return options;
}

Model odd_model_with_a_matrix(DType dtype) {
  Model model = odd_model(dtype);
  model[0].shape = {50, 60};
  return model;
}

TEST(HostsAsWorkers, GiveTheBitsOfRanksThatHaveTheirSums) {
  for (const std::string hosts : {"aabb", "abbabb"}) {
    World world = make_hosts(hosts);
    for (const char* spec : {"dgc:ratio=0.05", "powersgd:rank=2+ef", "terngrad", "oktopk+ef",
                             "intsgd", "qint+ef21", "topk:ratio=0.1+ef21"}) {
      for (const Model& model :
           {odd_model_with_a_matrix(DType::Float32), odd_model_with_a_matrix(DType::BFloat16),
            with_owners(odd_model_with_a_matrix(DType::Float32), static_cast<int>(hosts.size()))}) {
        ExchangeOptions options = by_host(spec);
        options.policy = model[0].dtype == DType::Float32 ? "priority" : "dear";
        EXPECT_TRUE(train(world, model, options, 3, true) ==
                    results_by_host(hosts, model, options, 3))
            << spec << " on " << hosts;
      }
    }
  }
}

TEST(HostsAsWorkers, NeedTheOption) {
  World nested = make_hosts("aabb");
  World flat = make_hosts("abcd");
  for (const char* spec : {"terngrad", "qint+ef21"})
    EXPECT_TRUE(train(nested, odd_model(), compressing(spec), 2) ==
                train(flat, odd_model(), compressing(spec), 2))
        << spec;
}

double sent_by_the_first_host(World& world, const std::string& spec) {
  Model model{gradient("matrix", std::size_t{1} << 15U), gradient("vector", 64, DType::Float32, 1)};
  model[0].shape = {128, 256};
  ExchangeOptions options;
  options.compressor = spec;
  options.residuals_by_host = true;
  const auto ranks = static_cast<int>(world.size());
  std::atomic<std::uint64_t> sent = 0;
  each_rank(ranks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    for (std::uint64_t step = 0; step < 2; ++step) {
      Tensors tensors = gradients_of(model, 2 * rank / ranks, step);  // A host's ranks agree.
      run_step(exchange, backward_order(model), tensors);
    }
    if (rank < ranks / 2) sent += exchange.statistics().link_sent_bytes;
  });
  return static_cast<double>(sent);
}

MARK(kLong);
TEST(HostsAsWorkers, SendOneCopyWithEveryMethodThatCountsNoRanks) {
  World single = make_hosts("ab");
  World nested = make_hosts("aaaabbbb");
  std::set<std::string> by_rank;
  for (const std::string& spec : registered_specs()) {
    const CompressorTraits traits = make_compressor(spec)->traits();
    if (traits.counts_ranks) {
      by_rank.insert(spec.substr(0, spec.find('+')));
      continue;
    }
    EXPECT_LE(sent_by_the_first_host(nested, spec), 1.1 * sent_by_the_first_host(single, spec))
        << spec;
  }
  if (kSanitized) return;  // They see fewer methods.
  EXPECT_EQ(by_rank, (std::set<std::string>{"demo", "signsgd"}));
}

/// Three steps by rank, then a load and further steps by host. Returns the results of all steps.
std::vector<std::vector<float>> results_around_a_load(const std::string& hosts, const char* spec,
                                                      bool goes_on, int steps) {
  Model model{gradient("matrix", 600)};
  model[0].shape = {20, 30};
  World world = make_hosts(hosts);
  std::vector<std::vector<float>> results;
  each_rank(static_cast<int>(hosts.size()), [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    GradientExchange exchange(communicator, model, compressing(spec));
    for (int step = 0; step < steps; ++step) {
      if (step == 3) exchange.replan(communicator, model, by_host(spec));
      Tensors tensors = gradients_of(model, rank, 0);
      if (step >= 3 && !goes_on) std::ranges::fill(tensors[0], std::byte{0});
      run_step(exchange, {0}, tensors);
      if (rank == 0) results.push_back(as_floats(DType::Float32, tensors[0]));
    }
  });
  return results;
}

std::vector<float> mean_of_first_gradients(int ranks) {
  const Model model{gradient("matrix", 600)};
  const auto all = each_of(gradients_of_all(model, ranks, 0), 0);
  return as_floats(DType::Float32, reduced(DType::Float32, ReduceOp::Average, all, 600));
}

void expect_near(std::span<const float> found, std::span<const float> right, float share) {
  const float largest = std::abs(std::ranges::max(right, {}, [](float x) { return std::abs(x); }));
  for (std::size_t i = 0; i < right.size(); ++i) ASSERT_NEAR(found[i], right[i], share * largest);
}

TEST(HostsAsWorkers, SendWhatTheirRanksOwed) {
  for (const std::string hosts : {"aabb", "abb"}) {
    std::vector<float> mean(600);
    for (const auto& result : results_around_a_load(hosts, "gtopk:ratio=0.3+ef", false, 20))
      for (std::size_t i = 0; i < mean.size(); ++i) mean[i] += result[i] / 3;
    expect_near(mean, mean_of_first_gradients(static_cast<int>(hosts.size())), 1e-5F);
  }
}

TEST(HostsAsWorkers, GoOnFromTheEstimatesOfTheirRanks) {
  for (const std::string hosts : {"aabb", "abb"}) {
    const auto right = mean_of_first_gradients(static_cast<int>(hosts.size()));
    // Estimates that began anew would lack most elements, and wrong ones would keep their error.
    expect_near(results_around_a_load(hosts, "topk:ratio=0.34+ef21", true, 4).back(), right, 1e-5F);
    expect_near(results_around_a_load(hosts, "qint+ef21", true, 12).back(), right, 1e-5F);
  }
}

TEST(HostsAsWorkers, TakeOverWhatSurvivorsOwedBesideNewcomers) {
  const Model model{gradient("a", 2)};
  ExchangeOptions options = by_host("topk:k=1+ef");
  options.op = ReduceOp::Sum;
  World alone = make_world(1);
  GradientExchange first(alone[0], model, options);
  std::vector<float> values{4, 3};
  first.submit("a", values);
  first.commit();
  const Bytes saved = first.save();
  World world = make_hosts("aabb");
  each_rank(4, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    Bytes own = rank == 0 ? Bytes() : saved;
    if (rank == 3) own.back() ^= std::byte{1};
    EXPECT_EQ(thrown_by([&] { exchange.take_over(own); }).is_ok(), rank != 3);
    std::vector<float> zeros(2);
    exchange.submit("a", zeros).wait();
    EXPECT_EQ(zeros, (std::vector<float>{0, 6}));
  });
}

}  // namespace
}  // namespace tersum::test
