// Payloads that wait in host memory, while their gradients' memory is gone.
#include <gtest/gtest.h>

#include <latch>
#include <thread>

#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

using namespace std::chrono_literals;

/// As ZeRO 2 has them: the later layers belong to the later ranks.
Model partitioned(std::size_t ranks, DType dtype) {
  Model model;
  for (std::size_t rank = 0; rank < ranks; ++rank) {
    for (const std::size_t count : {40'000u, 1u, 777u, 6007u}) {
      const int position = static_cast<int>(model.size());
      model.push_back(gradient("layer" + std::to_string(position), count, dtype, position));
      model.back().owner = static_cast<int>(rank);
    }
  }
  return model;
}

ExchangeOptions in_place(const std::string& spec = "preset:lean") {
  ExchangeOptions options = compressing(spec);
  options.in_place = true;
  return options;
}

/// Submits all gradients, and frees the memory of each unless it has this rank's result.
void run_ahead(GradientExchange& exchange, const Model& model, int rank, Tensors& tensors) {
  for (const std::size_t g : backward_order(model)) exchange.submit(g, tensors[g].data());
  for (const std::size_t g : backward_order(model)) {
    exchange.set_aside(g).wait();
    if (model[g].owner != rank || exchange.waiting(g).lacks_memory) tensors[g] = Bytes();
  }
}

TEST(WaitingPayloads, OneHostEncodesAllBeforeTheOtherBeginsAndNoBitChanges) {
  for (const std::string hosts : {"ab", "aabb", "aab"}) {
    for (const DType dtype : {DType::Float32, DType::BFloat16}) {
      SCOPED_TRACE(hosts + std::string(to_string(dtype)));
      const Model model = partitioned(hosts.size(), dtype);
      ExchangeOptions options = in_place();
      options.compress_min_bytes = 100;
      World world = make_hosts(hosts);
      const auto expected = train(world, model, options, 3);
      options.credit_bytes = 1;
      std::latch a_has_encoded(std::ranges::count(hosts, 'a'));
      each_rank(static_cast<int>(hosts.size()), [&](int rank) {
        const auto r = static_cast<std::size_t>(rank);
        GradientExchange exchange(world[r], model, options);
        EXPECT_TRUE(exchange.let_payloads_wait());
        for (std::uint64_t step = 0; step < 3; ++step) {
          const bool is_first = step == 0 && hosts[r] == 'a';
          if (step == 0 && !is_first) a_has_encoded.wait();
          Tensors tensors = gradients_of(model, rank, step);
          run_ahead(exchange, model, rank, tensors);
          if (is_first) {
            const WaitingGradient own = exchange.waiting(4 * r);
            EXPECT_TRUE(own.lacks_memory && !own.has_arrived);
            EXPECT_NEAR(static_cast<double>(own.bytes), 2 * 40'000 * 0.53, 2000);
            a_has_encoded.count_down();
          }
          for (std::size_t g = 4 * r; g < 4 * r + 4; ++g) {
            if (!tensors[g].empty()) continue;
            tensors[g].resize(model[g].count * element_bytes(dtype));
            exchange.give_memory(g, tensors[g].data());
          }
          exchange.commit();
          for (std::size_t g = 4 * r; g < 4 * r + 4; ++g)
            EXPECT_TRUE(tensors[g] == expected[r][step][g]) << step << " " << g;
        }
      });
    }
  }
}

TEST(WaitingPayloads, ACallerThatSetsNothingAsideGetsTheSameResults) {
  const Model model = partitioned(2, DType::BFloat16);
  World world = make_hosts("ab");
  const auto expected = train(world, model, in_place(), 1);
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, in_place());
    EXPECT_TRUE(exchange.let_payloads_wait());
    Tensors tensors = gradients_of(model, rank, 0);
    run_step(exchange, backward_order(model), tensors);
    EXPECT_TRUE(tensors == expected[r][0]);
  });
}

TEST(WaitingPayloads, OtherPlansKeepTheMemoryUntilTheResultIsThere) {
  const std::pair<std::string, ExchangeOptions> cases[] = {{"aa", in_place()},
                                                           {"ab", in_place("none")},
                                                           {"ab", in_place("qint:bits=4+ef")},
                                                           {"ab", compressing("preset:lean")}};
  for (const auto& [hosts, options] : cases) {
    const Model model = partitioned(2, DType::Float32);
    World world = make_hosts(hosts);
    const auto expected = train(world, model, options, 1);
    each_rank(2, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(world[r], model, options);
      EXPECT_FALSE(exchange.let_payloads_wait());
      Tensors tensors = gradients_of(model, rank, 0);
      run_ahead(exchange, model, rank, tensors);
      EXPECT_TRUE(tensors[4 * r] == expected[r][0][4 * r]);
      exchange.commit();
    });
  }
}

TEST(WaitingPayloads, AllRanksCountTheSameBytesAndASenderWaitsForTheWholeBucket) {
  const Model model = partitioned(2, DType::Float32);
  World world = make_hosts("ab");
  ExchangeOptions options = in_place();
  options.slice_bytes = 4096;
  options.credit_bytes = 1;
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    exchange.let_payloads_wait();
    Tensors tensors = gradients_of(model, rank, 0);
    for (const std::size_t g : backward_order(model)) exchange.submit(g, tensors[g].data());
    for (const std::size_t g : {4u, 0u}) {
      exchange.wait(g);
      EXPECT_TRUE(exchange.waiting(g).has_arrived);
      EXPECT_NEAR(static_cast<double>(exchange.waiting(g).bytes), 2 * 40'000 * 0.53, 2000);
    }
    exchange.commit();
  });
}

TEST(WaitingPayloads, ARollbackEndsResultsThatLackMemory) {
  const Model model = partitioned(2, DType::Float32);
  World world = make_hosts("ab");
  const auto expected = train(world, model, in_place(), 1);
  std::latch first_has_encoded(1), both_have_encoded(2);
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, in_place());
    exchange.let_payloads_wait();
    Tensors tensors = gradients_of(model, rank, 0);
    EXPECT_EQ(thrown_by([&] { exchange.set_aside(0); }).code(), Code::InvalidState);
    EXPECT_EQ(thrown_by([&] { exchange.give_memory(0, tensors[0].data()); }).code(),
              Code::InvalidState);
    if (rank == 1) first_has_encoded.wait();
    run_ahead(exchange, model, rank, tensors);
    if (rank == 0) first_has_encoded.count_down();
    both_have_encoded.arrive_and_wait();
    exchange.rollback();
    tensors = gradients_of(model, rank, 0);
    run_step(exchange, backward_order(model), tensors);
    EXPECT_TRUE(tensors == expected[r][0]);
  });
}

TEST(WaitingPayloads, TheTimeoutCountsFromTheLastProgressOfTheQueue) {
  const Model model = partitioned(2, DType::Float32);
  Config config = quiet();
  config.timeout = 3s;
  ExchangeOptions options = in_place();
  options.bucket_bytes = 1;
  World world = make_hosts("ab", config);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    exchange.let_payloads_wait();
    Tensors tensors = gradients_of(model, rank, 0);
    for (const std::size_t g : backward_order(model)) {
      if (rank == 1) std::this_thread::sleep_for(500ms);
      exchange.submit(g, tensors[g].data());
    }
    EXPECT_NO_THROW(exchange.commit());
  });
}

}  // namespace
}  // namespace tersum::test
