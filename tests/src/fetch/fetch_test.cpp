// Rank 0 fetches the other ranks' state wherever they are, and a new job hands it out.
#include <gtest/gtest.h>

#include <latch>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "src/exchange/checkpoints/edits.hpp"
#include "src/exchange_support.hpp"
#include "src/fetch/residuals.hpp"
#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

using namespace std::chrono_literals;
using fetch::Fetcher;
using fetch::Residuals;
using fetch::States;

constexpr auto kForGood = 1h;
const Model kFetched{gradient("a", 700), gradient("b", 300, DType::Float32, 1)};

void run_steps(GradientExchange& exchange, int rank, std::uint64_t steps) {
  for (std::uint64_t step = 0; step < steps; ++step) {
    Tensors tensors = gradients_of(kFetched, rank, step);
    run_step(exchange, backward_order(kFetched), tensors);
  }
}

void submit_all(GradientExchange& exchange, Tensors& tensors) {
  for (std::size_t g = 0; g < tensors.size(); ++g)
    exchange.submit(g, static_cast<void*>(tensors[g].data()));
}

/// Returns what each rank writes to a checkpoint after two steps.
std::vector<States> fetched_on(const std::string& hosts, const ExchangeOptions& options) {
  World world = make_hosts(hosts);
  std::vector<States> all(hosts.size());
  each_rank(static_cast<int>(hosts.size()), [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], kFetched, options);
    Residuals residuals(exchange.state());
    run_steps(exchange, rank, 2);
    States& own = all[static_cast<std::size_t>(rank)] = residuals.fetch(false, 1, {kForGood});
    EXPECT_EQ(own.missing, "");
    EXPECT_EQ(own.saved[0], exchange.save());
    residuals.close(kForGood);
  });
  return all;
}

/// Returns what each rank of a new job saves after it has loaded. `read`: the files of its ranks.
std::vector<Bytes> resumed_on(const std::string& hosts, const ExchangeOptions& options,
                              const std::vector<States>& read, const std::string& missing = "") {
  World world = make_hosts(hosts);
  std::vector<Bytes> all(hosts.size());
  each_rank(static_cast<int>(hosts.size()), [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    std::vector<std::span<const std::byte>> views;
    if (r < read.size()) views.assign(read[r].saved.begin(), read[r].saved.end());
    const States given = fetch::hand_out(world[r], views);
    EXPECT_EQ(given.missing, missing);
    views.assign(given.saved.begin(), given.saved.end());
    GradientExchange exchange(world[r], kFetched, options);
    exchange.load(views);
    all[r] = exchange.save();
  });
  return all;
}

/// What these ranks will add to later results of the first gradient.
std::vector<float> yet_to_arrive(const std::vector<Bytes>& saved) {
  std::vector<float> sum(kFetched[0].count);
  for (const Bytes& bytes : saved) {
    const tersum::Checkpoint one(bytes);
    for (std::size_t i = 0; i < sum.size(); ++i)
      sum[i] += one.residuals()[0].values[i] / static_cast<float>(one.sums() ? 1 : one.size());
  }
  return sum;
}

void expect_same_rest(const std::vector<Bytes>& before, const std::vector<Bytes>& after) {
  const std::vector<float> expected = yet_to_arrive(before), found = yet_to_arrive(after);
  const float largest = std::ranges::max(expected);
  ASSERT_GT(largest, 0);
  for (std::size_t i = 0; i < found.size(); ++i) ASSERT_NEAR(found[i], expected[i], largest * 1e-5);
}

std::vector<Bytes> own_states(const std::vector<States>& all) {
  std::vector<Bytes> own;
  for (const States& one : all) own.push_back(one.saved[0]);
  return own;
}

TEST(Fetch, StepsSinceTheMarkAreLeftOutInThePresentScale) {
  World world = make_hosts("ab");
  std::vector<Bytes> wanted(2), fetched;
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    const ExchangeOptions options = compressing("qint:bits=4,block=64+ef");
    GradientExchange twin(world[r], kFetched, options), exchange(world[r], kFetched, options);
    run_steps(twin, rank, 1);
    twin.scale_residuals(4);
    wanted[r] = twin.save();

    exchange.offer_state();
    run_steps(exchange, rank, 1);
    exchange.mark();
    exchange.keep_copy(true);
    run_steps(exchange, rank, 2);
    exchange.scale_residuals(4);
    Tensors tensors = gradients_of(kFetched, rank, 2);
    submit_all(exchange, tensors);
    for (std::size_t g = 0; g < tensors.size(); ++g) exchange.wait(g);
    EXPECT_EQ(exchange.save_committed(), wanted[r]);
    if (rank == 0) fetched = exchange.fetch().saved;
    world[r].barrier().wait();
    exchange.commit();
  });
  EXPECT_EQ(fetched, wanted);
}

TEST(Fetch, StatesThatAreMovedToOneStepKeepTheirResiduals) {
  for (const std::string hosts : {"ab", "aabb"}) {
    ExchangeOptions options = compressing("qint:bits=4,block=64+ef");
    options.residuals_by_host = true;
    std::vector<States> files = fetched_on(hosts, options);
    const std::vector<Bytes> before = own_states(files);
    for (States& one : files) {
      one.saved.resize(1);
      checkpoint::move_to_step(one.saved[0], 7);
    }
    const std::vector<Bytes> after = resumed_on(hosts, options, files);
    expect_same_rest(before, after);
    for (const Bytes& one : after) EXPECT_EQ(tersum::Checkpoint(one).step(), 7u);
  }
}

TEST(Fetch, RankZerosFileLosesNothingOfTheSum) {
  for (const auto& [hosts, op] : {std::pair{"abc", ReduceOp::Average},
                                  {"abc", ReduceOp::Sum},
                                  {"aabb", ReduceOp::Average},
                                  {"aab", ReduceOp::Sum}}) {
    ExchangeOptions options = compressing("qint:bits=4,block=64+ef");
    options.op = op;
    options.residuals_by_host = true;
    const std::vector<States> files = fetched_on(hosts, options);
    EXPECT_EQ(files[0].saved.size(), 2u) << "its own state, and one of all ranks";
    EXPECT_EQ(resumed_on(hosts, options, files), own_states(files));
    expect_same_rest(own_states(files), resumed_on(hosts, options, {files[0]}));
    expect_same_rest(own_states(files), resumed_on("ab", options, {files[0], files[0]}));
    expect_same_rest(own_states(files), resumed_on("ab", options, files));
  }
}

TEST(Fetch, OtherStateThanResidualsStaysExact) {
  for (const char* spec : {"topk:ratio=0.1+ef21", "topk:ratio=0.1+ef+momentum=0.9"}) {
    const std::vector<States> files = fetched_on("abc", compressing(spec));
    EXPECT_EQ(files[0].saved, own_states(files));
    EXPECT_EQ(resumed_on("abc", compressing(spec), {{}, files[0]}), own_states(files));
  }
}

TEST(Fetch, AStateThatAllRanksHaveReadArrivesOnce) {
  const ExchangeOptions options = compressing("topk:ratio=0.1+ef");
  const States second = fetched_on("abcd", options)[1];
  const std::string missing = "the checkpoint lacks those of ranks 0, 2 to 3 (of 4 ranks)";
  expect_same_rest(second.saved, resumed_on("abc", options, {second, second, second}, missing));
}

TEST(Fetch, ADamagedStateIsAnErrorOnAllRanks) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    const Bytes junk(100);
    const std::vector<std::span<const std::byte>> views(static_cast<std::size_t>(rank), junk);
    EXPECT_THROW(fetch::hand_out(world[static_cast<std::size_t>(rank)], views), CheckpointError);
  });
}

/// Rank 1 has not committed, rank 2 has scaled and is in the next step, and rank 3 has freed all.
TEST(Fetch, TheOtherRanksMayBeAnywhere) {
  constexpr double kFactor = 0.3;
  const ExchangeOptions options = compressing("topk:ratio=0.1+ef");
  World world = make_world(4);
  std::vector<Bytes> expected(4);
  std::latch are_there(4), has_fetched(1);
  each_rank(4, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange twin(world[r], kFetched, options);
    run_steps(twin, rank, 2);
    twin.scale_residuals(kFactor);
    expected[r] = twin.save();

    Tensors last = gradients_of(kFetched, rank, 1), next = gradients_of(kFetched, rank, 2);
    std::optional<GradientExchange> exchange(std::in_place, world[r], kFetched, options);
    std::optional<Residuals> residuals(exchange->state());
    run_steps(*exchange, rank, 1);
    submit_all(*exchange, last);
    EXPECT_NO_THROW(exchange->wait_all());  // The others would wait at the latch for ever.
    if (rank == 0 || rank == 2) exchange->commit();
    if (rank == 2) exchange->scale_residuals(kFactor);
    if (rank == 2) submit_all(*exchange, next);
    if (rank == 3) residuals.reset();
    if (rank == 3) exchange.reset();
    are_there.arrive_and_wait();
    if (rank == 0) {
      EXPECT_EQ(residuals->fetch(true, kFactor, {kForGood}).saved, expected);
      has_fetched.count_down();
    }
    has_fetched.wait();
    if (rank == 1) exchange->wait("a");
  });
  Fetcher::close_all(kForGood);
}

TEST(Fetch, TheCommittedStateWaitsForNoOtherRank) {
  World world = make_world(2);
  std::latch has_saved(1);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], kFetched,
                              compressing("topk:ratio=0.1+ef"));
    run_steps(exchange, rank, 2);
    const Bytes before = exchange.save();
    Tensors tensors = gradients_of(kFetched, rank, 2);
    if (rank == 1) has_saved.wait();
    for (std::size_t g = 0; g < tensors.size(); ++g) {
      exchange.submit(g, static_cast<void*>(tensors[g].data()));
      EXPECT_EQ(exchange.save_committed(), before);
    }
    if (rank == 0) has_saved.count_down();
    exchange.commit();
    EXPECT_NE(exchange.save(), before);
  });
}

TEST(Fetch, AFailedFetchKeepsRankZerosState) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    GradientExchange exchange(communicator, kFetched, compressing("topk:ratio=0.1+ef"));
    Residuals residuals(exchange.state());
    run_steps(exchange, rank, 1);
    if (rank == 1) residuals.close(0ms);
    communicator.barrier().wait();
    const States states = residuals.fetch(false, 1, {kForGood});
    EXPECT_EQ(states.saved, std::vector<Bytes>(1, exchange.save()));
    EXPECT_EQ(states.missing, rank == 0 ? "rank 1 cannot answer: it has ended" : "");
  });
}

std::string reason_of(Fetcher& fetcher, const std::string& question, fetch::Deadlines deadlines) {
  try {
    fetcher.ask(question, deadlines);
    fetcher.receive(1);
  } catch (const Error& error) {
    return error.status().message();
  }
  return {};
}

TEST(Fetch, AFetcherOutlivesRefusalsAndDeadlines) {
  Bytes large(9 << 20);
  for (std::size_t i = 0; i < large.size(); ++i) large[i] = static_cast<std::byte>(i % 251);
  const auto reader = [&](std::string_view question, const std::function<bool()>& is_wanted) {
    while (question == "slow" && is_wanted()) std::this_thread::sleep_for(1ms);
    if (question == "wrong") throw Error(Code::InvalidState, "it has none");
    return question == "large" ? large : Bytes();
  };
  World world = make_world(3);
  each_rank(3, [&](int rank) {
    const auto fetcher = Fetcher::open(world[static_cast<std::size_t>(rank)], reader);
    if (rank == 0) {
      EXPECT_EQ(reason_of(*fetcher, "wrong", {kForGood}), "rank 1 cannot answer: it has none");
      EXPECT_EQ(reason_of(*fetcher, "slow", {kForGood, 20ms}), "rank 1 has not answered in time");
      EXPECT_EQ(reason_of(*fetcher, "empty", {kForGood}), "");
      fetcher->ask("large", {kForGood});
      for (const int other : {1, 2}) EXPECT_TRUE(fetcher->receive(other) == large);
      EXPECT_THROW(fetcher->receive(1), Error);
    }
    fetcher->close(kForGood);
    EXPECT_TRUE(fetcher->has_ended());
  });
}

TEST(Fetch, AStuckReaderDoesNotOutlastACallOfTheOtherRanks) {
  Config config;
  config.timeout = 4s;
  World world = make_local_world(2, config);
  std::latch given_up(1);
  each_rank(2, [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    const auto fetcher = Fetcher::open(communicator, [&](auto&&...) {
      given_up.wait();
      return Bytes();
    });
    if (rank == 0) {
      EXPECT_EQ(reason_of(*fetcher, "", {kForGood}), "rank 1 does not answer");
      given_up.count_down();
    }
    communicator.barrier().wait();
    fetcher->close(kForGood);
  });
}

TEST(Fetch, ARankStopsLingeringWhenRankZeroWaitsForIt) {
  Config config;
  config.stall_warning = 0ms;
  World world = make_local_world(2, config);
  each_rank(2, [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    const auto fetcher = Fetcher::open(communicator, [](auto&&...) { return Bytes(); });
    if (rank == 1) fetcher->close(kForGood);
    communicator.barrier().wait();
    fetcher->retire();
  });
}

}  // namespace
}  // namespace tersum::test
