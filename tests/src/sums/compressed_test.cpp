// All-reduces and reduce-scatters with a compressor, plain and named, in host memory.
#include <gmock/gmock.h>

#include <cmath>
#include <fstream>

#include "src/sums/calls.hpp"

namespace tersum::test {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using Floats = std::vector<float>;

Config in_small_slices() {
  Config config = quiet();
  config.slice_bytes = 4096;
  config.credit_bytes = 8192;
  return config;
}

Config with_variable() {
  Config config = quiet();
  config.sum_compressor = "preset:lean";
  return config;
}

Floats output_of(const SumCall& call, const Bytes& memory, int rank, int ranks) {
  const auto first = memory.begin() + static_cast<std::ptrdiff_t>(call.output_offset(rank, ranks));
  return as_floats(call.dtype, {first, first + static_cast<std::ptrdiff_t>(call.output_bytes())});
}

/// What `rank` gets without a compressor.
Floats exact_output(const SumCall& call, int rank, int ranks) {
  std::vector<Bytes> inputs;
  for (int r = 0; r < ranks; ++r) inputs.push_back(call.input_of(r, ranks));
  const std::size_t all = inputs[0].size() / element_bytes(call.dtype);
  const Floats whole = as_floats(
      call.dtype, reduced(call.dtype, call.op, inputs, all, call.pre_scale, call.post_scale));
  const auto count = static_cast<std::ptrdiff_t>(call.count);
  const auto first = whole.begin() + (call.scatters ? rank * count : 0);
  return {first, first + count};
}

double relative_error(const Floats& result, const Floats& exact) {
  double error = 0, norm = 0;
  for (std::size_t i = 0; i < exact.size(); ++i) {
    error += std::pow(result[i] - exact[i], 2);
    norm += std::pow(exact[i], 2);
  }
  return std::sqrt(error / norm);
}

/// What each rank gets of the same call from a gradient exchange.
std::vector<Floats> by_exchange(World& world, const SumCall& call) {
  const int ranks = static_cast<int>(world.size());
  Model model;
  for (int part = 0; part < (call.scatters ? ranks : 1); ++part) {
    model.push_back(gradient(std::to_string(part), call.count, call.dtype));
    if (call.scatters) model.back().owner = part;
  }
  ExchangeOptions options = compressing(call.spec);
  options.op = call.op;
  std::vector<Floats> results(world.size());
  each_rank(ranks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    Bytes memory = call.memory_of(rank, ranks);
    for (std::size_t g = 0; g < model.size(); ++g)
      exchange.submit(g, static_cast<void*>(memory.data() + g * call.output_bytes()));
    exchange.commit();
    SumCall in_place = call;
    in_place.in_place = true;
    results[static_cast<std::size_t>(rank)] = output_of(in_place, memory, rank, ranks);
    world[static_cast<std::size_t>(rank)].barrier().wait();
  });
  return results;
}

void expect_as_exchange(World& world, const SumCall& call, const std::vector<Bytes>& memory) {
  const int ranks = static_cast<int>(world.size());
  const bool draws = make_compressor(call.spec)->traits().randomised;
  const std::vector<Floats> exchanged = by_exchange(world, call);
  for (int rank = 0; rank < ranks; ++rank) {
    const auto r = static_cast<std::size_t>(rank);
    const Floats result = output_of(call, memory[r], rank, ranks);
    EXPECT_TRUE(call.scatters || result == output_of(call, memory[0], 0, ranks));
    const Bytes input = call.input_of(rank, ranks);
    EXPECT_TRUE(call.in_place || std::equal(input.begin(), input.end(), memory[r].begin()));
    EXPECT_TRUE(draws || result == exchanged[r]);
    if (!draws || call.count < 2000) continue;
    const Floats exact = exact_output(call, rank, ranks);
    EXPECT_NEAR(std::log2(relative_error(result, exact) / relative_error(exchanged[r], exact)), 0,
                1);
  }
}

class CompressedSums : public ::testing::TestWithParam<std::string> {};

TEST_P(CompressedSums, GiveWhatAnExchangeGivesForEverySpecWithoutState) {
  World world = make_hosts(GetParam(), in_small_slices());
  for (const std::string& spec : stateless_specs()) {
    const std::vector<SumCall> calls = calls_with(spec);
    const std::vector<Tensors> memory = run_on_cpus(world, calls);
    for (std::size_t i = 0; i < calls.size(); ++i) {
      SCOPED_TRACE(spec + ", call " + std::to_string(i));
      expect_as_exchange(world, calls[i], each_of(memory, i));
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Hosts, CompressedSums, ::testing::Values("a", "ab", "abc", "ababa"));

TEST(CompressedSum, CrossesALinkOnceForEachHostAndDrawsAnewInEachCallAndGroup) {
  World world = make_hosts("aabb"), other(4);
  each_rank(4, [&](int rank) {
    other[static_cast<std::size_t>(rank)] = world[static_cast<std::size_t>(rank)].split(0);
  });
  const SumCall call{"preset:lean", 100'000};
  Tensors results = run_on_cpus(other, {call, call, call})[0];
  const std::uint64_t sent = other[0].state()->group->link_sent_bytes;
  EXPECT_LT(sent, 3 * call.output_bytes() / 2 / 7);
  const std::vector<Tensors> more = run_on_cpus(world, {call, call});
  results.insert(results.end(), more[0].begin(), more[0].end());
  std::ranges::sort(results);
  EXPECT_EQ(std::ranges::adjacent_find(results), results.end());
}

TEST(CompressedSum, ScalesBeforeItRoundsToSixteenBits) {
  World world = make_hosts("aab");
  for (const bool scatters : {false, true}) {
    const SumCall call{"qint:bits=8", 3000, DType::Float16, ReduceOp::Sum, scatters, true,
                       1e6,           1e-7};
    const std::vector<Tensors> memory = run_on_cpus(world, {call});
    EXPECT_LT(relative_error(output_of(call, memory[2][0], 2, 3), exact_output(call, 2, 3)), 0.05);
  }
}

TEST(CompressedSum, TakesUnevenPartsAndAnOutputAtTheStartOfItsInput) {
  World world = make_hosts("abc", in_small_slices());
  const std::vector<std::size_t> counts{0, 700, 5000};
  each_rank(3, [&](int rank) {
    Floats values(5700);
    for (std::size_t i = 0; i < values.size(); ++i) values[i] = static_cast<float>(i % 251);
    const auto r = static_cast<std::size_t>(rank);
    world[r]
        .reduce_scatter_v(values.data(), values.data(), counts, DType::Float32, ReduceOp::Sum,
                          {.compressor = "fp16"})
        .wait();
    for (std::size_t i = 0; i < counts[r]; ++i)
      ASSERT_EQ(values[i], static_cast<float>(3 * ((i + (rank == 2 ? 700 : 0)) % 251)));
  });
}

TEST(CompressedSum, KeepsItsMemoryFlatOverTenThousandLengths) {
  if (kSanitized) GTEST_SKIP() << "sanitizers keep what is freed";
  World world = make_hosts("ab");
  std::vector<Floats> values(2, Floats(16'000, 1.0F));
  const auto sum_lengths = [&](std::size_t from, std::size_t to, std::size_t step) {
    for (std::size_t count = from; count < to; count += step) {
      std::vector<Work> works;
      for (std::size_t r = 0; r < 2; ++r)
        works.push_back(world[r].all_reduce(values[r].data(), values[r].data(), count,
                                            DType::Float32, ReduceOp::Average,
                                            {.compressor = "preset:lean"}));
      for (const Work& work : works) work.wait();
    }
    std::size_t pages = 0;
    std::ifstream("/proc/self/statm") >> pages >> pages;  // the resident ones
    return pages * 4096;
  };
  const std::size_t before = sum_lengths(1, 10'001, 100);
  EXPECT_LT(sum_lengths(1, 10'001, 1), before + (8 << 20));
}

TEST(CompressedSum, NamesBothSpecsOfRanksThatDisagreeAndGoesOn) {
  World world = make_hosts("aab", in_small_slices());
  for (const bool scatters : {false, true}) {
    for (const auto& [most, last] : {std::pair<std::string, std::string>{"qint:bits=8", "fp8"},
                                     {"none", "preset:lean"},
                                     {"randomk", "none"}}) {
      each_rank(3, [&](int rank) {
        const SumCall call{rank == 2 ? last : most, 9000,     DType::Float32,
                           ReduceOp::Sum,           scatters, true};
        Bytes memory = call.memory_of(rank, 3);
        const Status status =
            outcome(call.start(world[static_cast<std::size_t>(rank)], memory.data()));
        EXPECT_EQ(status.code(), Code::Mismatch);
        EXPECT_THAT(status.message(),
                    AllOf(HasSubstr('"' + most + '"'), HasSubstr('"' + last + '"')));
        EXPECT_TRUE(memory == call.memory_of(rank, 3));
      });
    }
  }
  const std::vector<Tensors> memory = run_on_cpus(world, {{"randomk", 9000}});
  EXPECT_EQ(output_of({"", 9000}, memory[0][0], 0, 3), output_of({"", 9000}, memory[2][0], 2, 3));
}

// With delays, the call has often failed on one of them before a peer asks for its spec.
TEST(CompressedSum, NamesBothSpecsIfTheCallHasAlreadyFailedOnAPeer) {
  transport::FaultPlan plan;
  plan.max_delay = 20;
  plan.reorder = true;
  World world = make_faulty_world(std::vector(6, plan));
  each_rank(6, [&](int rank) {
    const SumCall call{rank % 2 == 0 ? "qint:bits=3" : "qint:bits=5", 5000};
    Bytes memory = call.memory_of(rank, 6);
    for (int repeat = 0; repeat < 50; ++repeat) {
      const Status status =
          outcome(call.start(world[static_cast<std::size_t>(rank)], memory.data()));
      EXPECT_THAT(status.message(), AllOf(HasSubstr("qint:bits=3"), HasSubstr("qint:bits=5")));
    }
  });
}

TEST(CompressedSum, LeavesItsTensorsAsTheyWereIfAPeerFailsOnTheWay) {
  const SumCall call{"qint:bits=8", 200'000, DType::Float32, ReduceOp::Sum, false, true};
  World world = make_hosts("ab", in_small_slices());
  Tensors memory{call.memory_of(0, 2), call.memory_of(1, 2)};
  const Work first = call.start(world[0], memory[0].data());
  const Work second = call.start(world[1], memory[1].data());
  while (world[1].sent_bytes() < 10'000 && !second.done()) std::this_thread::yield();
  world[1].abort("enough");
  const Status first_end = outcome(first), second_end = outcome(second);
  EXPECT_EQ(first_end.is_ok(), memory[0] != call.memory_of(0, 2));
  EXPECT_EQ(second_end.is_ok(), memory[1] != call.memory_of(1, 2));
}

TEST(CompressedSum, RefusesStateOtherOperatorsAndOtherTypes) {
  World world = make_world(1);
  const auto refusal = [&](const SumCall& call) {
    Bytes memory = call.memory_of(0, 1);
    const Status status = thrown_by([&] { call.start(world[0], memory.data()); });
    EXPECT_EQ(status.code(), Code::InvalidArgument);
    return status.message();
  };
  for (const char* const spec : {"topk+ef", "powersgd", "qint+warmup=3"}) {
    EXPECT_THAT(refusal({spec, 8}), HasSubstr("GradientExchange"));
    Config config;
    config.sum_compressor = spec;
    EXPECT_THAT(thrown_by([&] { config.validate(); }).message(), HasSubstr("GradientExchange"));
  }
  EXPECT_THAT(refusal({"qint", 8, DType::Float64}), HasSubstr("not fp64"));
  EXPECT_THAT(refusal({"qint", 8, DType::Float32, ReduceOp::Max}), HasSubstr("not for max"));
}

bool is_lossy(World& world, const SumCall& call) {
  SumCall exact = call;
  exact.spec = "none";
  const std::vector<Tensors> memory = run_on_cpus(world, {call, exact});
  return memory[0][0] != memory[0][1];
}

TEST(SumVariable, ReachesOnlyLargeSumsOfNarrowFloatsBetweenHosts) {
  World world = make_hosts("aabb", with_variable()), across(2), inside(2);
  each_rank(4, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    const Communicator same_seat = world[r].split(rank % 2), same_host = world[r].split(rank / 2);
    if (rank % 2 == 0) across[r / 2] = same_seat;
    if (rank < 2) inside[r] = same_host;
  });
  EXPECT_TRUE(is_lossy(world, {"", 16'384}));
  EXPECT_TRUE(is_lossy(world, {"", 32'768, DType::BFloat16, ReduceOp::Average}));
  EXPECT_TRUE(is_lossy(world, {"", 4096, DType::Float32, ReduceOp::Sum, true}));
  EXPECT_TRUE(is_lossy(across, {"", 16'384}));
  EXPECT_FALSE(is_lossy(inside, {"", 16'384}));
  EXPECT_FALSE(is_lossy(world, {"", 16'383}));
  EXPECT_FALSE(is_lossy(world, {"", 32'767, DType::Float16}));
  EXPECT_FALSE(is_lossy(world, {"", 20'000, DType::Float64}));
  EXPECT_FALSE(is_lossy(world, {"", 20'000, DType::Int32}));
  EXPECT_FALSE(is_lossy(world, {"", 20'000, DType::Float32, ReduceOp::Max}));
}

TEST(SumVariable, LeavesTheWeightsOfASyncExact) {
  World world = make_hosts("ab", with_variable());
  const SumCall call{"", 20'000, DType::Float32, ReduceOp::Average};
  each_rank(2, [&](int rank) {
    Floats weights(call.count);
    ModelSync sync(world[static_cast<std::size_t>(rank)], {{"w", weights}},
                   SyncPlan("local:steps=4"));
    std::ranges::copy(as_floats(call.dtype, call.input_of(rank, 2)), weights.begin());
    sync.average();
    EXPECT_EQ(weights, exact_output(call, rank, 2));
  });
}

NamedCall named_sum(const std::string& name, Floats& values, const std::string& spec = {}) {
  NamedCall call;
  call.name = name;
  call.tensors = {{values.data(), values.data(), DType::Float32, {values.size()}}};
  call.compressor = spec;
  return call;
}

TEST(NamedSums, AreCompressedEachByItsOwnSizeAndSpec) {
  World world = make_hosts("ab", with_variable());
  std::vector<SumCall> calls(20, {"", 8000});
  calls.insert(calls.begin() + 5, {{"", 16'384}, {"none", 16'384}, {"qint:bits=4", 100}});
  each_rank(2, [&](int rank) {
    const NamedCalls named(world[static_cast<std::size_t>(rank)]);
    std::vector<Floats> values;
    std::vector<Work> works;
    for (const SumCall& call : calls)
      values.push_back(as_floats(call.dtype, call.input_of(rank, 2)));
    for (std::size_t i = 0; i < calls.size(); ++i) {
      const std::size_t at = rank == 0 ? i : calls.size() - 1 - i;
      works.push_back(named.start(named_sum(std::to_string(at), values[at], calls[at].spec)));
    }
    for (const Work& work : works) EXPECT_TRUE(succeeds(work));
    for (std::size_t i = 0; i < calls.size(); ++i) {
      const double error = relative_error(values[i], exact_output(calls[i], rank, 2));
      EXPECT_EQ(error > 0, i == 5 || i == 7) << i;
      EXPECT_LT(error, 0.5);
    }
    const Status status =
        outcome(named.start(named_sum("x", values[0], rank == 0 ? "fp8" : "bf16")));
    EXPECT_THAT(status.message(), AllOf(HasSubstr("fp8"), HasSubstr("bf16 on rank 1")));
    world[static_cast<std::size_t>(rank)].barrier().wait();
  });
}

TEST(NamedSums, CountZerosForARankThatHasJoined) {
  World world = make_hosts("aab");
  each_rank(3, [&](int rank) {
    const NamedCalls named(world[static_cast<std::size_t>(rank)]);
    if (rank != 1) {
      Floats values(1000, 3.0F);
      named.start(named_sum("sum", values, "bf16")).wait();
      EXPECT_EQ(values, Floats(1000, 6.0F));
      NamedCall scatter = named_sum("scatter", values, "bf16");
      scatter.kind = NamedKind::ReduceScatter;
      const NamedWork work = named.start(scatter);
      work.wait();
      const auto* const own = static_cast<const float*>(work.result().data[0].get());
      EXPECT_EQ(Floats(own, own + 333), Floats(333, 12.0F));
    }
    named.join(true).wait();
    world[static_cast<std::size_t>(rank)].barrier().wait();
  });
}

}  // namespace
}  // namespace tersum::test
