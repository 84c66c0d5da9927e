// Calls that meet by name: in any order, with any disagreement, with ranks that have joined or left.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <random>
#include <string>
#include <vector>

#include "src/named/coordinator.hpp"
#include "src/support.hpp"

namespace tersum::test {
namespace {

using Floats = std::vector<float>;

/// Runs function(rank, calls) on each rank of a world.
template <class Function>
void with_named_calls(int size, const Function& function, const Config& config = quiet()) {
  World world = make_world(size, config);
  each_rank(size, [&](int rank) {
    const NamedCalls calls(world[static_cast<std::size_t>(rank)]);
    function(rank, calls);
  });
}

template <class T>
NamedCall call_of(const std::string& name, NamedKind kind, std::vector<T>& data,
                  std::vector<std::size_t> shape = {}) {
  NamedCall call;
  call.name = name;
  call.kind = kind;
  if (shape.empty()) shape = {data.size()};
  call.tensors = {{data.data(), data.data(), kDTypeOf<T>, std::move(shape)}};
  return call;
}

template <class T>
std::vector<T> result_of(const NamedWork& work, std::size_t columns = 1) {
  const NamedResult& result = work.result();
  const std::size_t rows =
      std::accumulate(result.rows[0].begin(), result.rows[0].end(), std::size_t{0});
  const T* data = static_cast<const T*>(result.data[0].get());
  return {data, data + rows * columns};
}

TEST(NamedCalls, MeetInAnyOrder) {
  constexpr int kRanks = 4, kCalls = 300;
  with_named_calls(kRanks, [](int rank, const NamedCalls& calls) {
    std::vector<Floats> data;
    // From one element to more than what travels together.
    for (int i = 0; i < kCalls; ++i)
      data.emplace_back(i % 100 == 7 ? 100'000 : i + 1, static_cast<float>(rank * i + 1));
    std::mt19937 random(static_cast<unsigned>(rank));
    for (int step = 0; step < 3; ++step) {
      std::vector<int> order(kCalls);
      std::iota(order.begin(), order.end(), 0);
      std::ranges::shuffle(order, random);
      std::vector<NamedWork> works(kCalls);
      for (const int i : order)
        works[static_cast<std::size_t>(i)] = calls.start(call_of(
            "g" + std::to_string(i), NamedKind::AllReduce, data[static_cast<std::size_t>(i)]));
      for (const NamedWork& work : works) EXPECT_TRUE(succeeds(work));
    }
    for (int i = 0; i < kCalls; ++i)  // twice the sum of equal values is a multiplication
      for (const float value : data[static_cast<std::size_t>(i)])
        ASSERT_EQ(value, static_cast<float>((6 * i + 4) * 4 * 4)) << i;
  });
}

TEST(NamedCalls, GatherWhatDiffers) {
  with_named_calls(3, [](int rank, const NamedCalls& calls) {
    std::vector<std::int32_t> rows(static_cast<std::size_t>(2 * rank), rank);
    const NamedWork gathered = calls.start(
        call_of("rows", NamedKind::AllGather, rows, {static_cast<std::size_t>(rank), 2}));
    ASSERT_TRUE(succeeds(gathered));
    EXPECT_EQ(result_of<std::int32_t>(gathered, 2), (std::vector<std::int32_t>{1, 1, 2, 2, 2, 2}));
    EXPECT_EQ(gathered.result().rows[0], (std::vector<std::size_t>{0, 1, 2}));

    std::vector<std::int32_t> parts{10 * rank, 10 * rank + 1, 10 * rank + 2};
    NamedCall call = call_of("parts", NamedKind::AllToAll, parts);
    call.splits = {0, 1, 2};
    const NamedWork sent = calls.start(std::move(call));
    ASSERT_TRUE(succeeds(sent));
    const std::vector<std::vector<std::int32_t>> expected{{}, {0, 10, 20}, {1, 2, 11, 12, 21, 22}};
    EXPECT_EQ(result_of<std::int32_t>(sent), expected[static_cast<std::size_t>(rank)]);

    std::vector<std::int32_t> all{1, 2, 3, 4, 5};
    const NamedWork scattered = calls.start(call_of("all", NamedKind::ReduceScatter, all));
    ASSERT_TRUE(succeeds(scattered));
    const std::int32_t* mine = static_cast<std::int32_t*>(scattered.result().data[0].get());
    EXPECT_EQ(scattered.result().rows[0], (std::vector<std::size_t>{2, 2, 1}));
    EXPECT_EQ(mine[0], 3 * (2 * rank + 1));
  });
}

TEST(NamedCalls, ScaleIntegersTowardsZero) {
  with_named_calls(2, [](int rank, const NamedCalls& calls) {
    std::vector<std::int32_t> data{7, -7, 5 + rank};
    NamedCall call = call_of("x", NamedKind::AllReduce, data);
    call.pre_scale = 0.5;
    call.post_scale = 1.5;
    ASSERT_TRUE(succeeds(calls.start(std::move(call))));
    EXPECT_EQ(data, (std::vector<std::int32_t>{9, -9, 7}));
  });
}

TEST(NamedCalls, ThatDisagreeFailAloneWithRanksAndValues) {
  with_named_calls(3, [](int rank, const NamedCalls& calls) {
    Floats data(6, 1);
    const auto difference = [&](NamedCall call) {
      const Status status = outcome(calls.start(std::move(call)));
      EXPECT_EQ(status.code(), Code::Mismatch) << status.to_string();
      return status.message();
    };
    auto shapes = call_of("s", NamedKind::AllReduce, data, {2, 3});
    if (rank == 1) shapes.tensors[0].shape = {3, 2};
    EXPECT_EQ(difference(shapes),
              "all_reduce \"s\": the shape is [2, 3] on ranks 0, 2 and [3, 2] on rank 1");
    auto types = call_of("t", NamedKind::AllReduce, data);
    if (rank == 2) types.tensors[0].dtype = DType::Int32;
    EXPECT_EQ(difference(types),
              "all_reduce \"t\": the dtype is fp32 on ranks 0, 1 and int32 on rank 2");
    auto roots = call_of("r", NamedKind::Broadcast, data);
    roots.root = rank;
    EXPECT_EQ(difference(roots),
              "broadcast \"r\": the root is 0 on rank 0 and 1 on rank 1 and 2 on rank 2");
    auto kinds = call_of("k", rank == 0 ? NamedKind::AllGather : NamedKind::AllReduce, data);
    EXPECT_NE(difference(kinds).find("all_gather on rank 0 and all_reduce on ranks 1, 2"),
              std::string::npos);
    EXPECT_EQ(data, Floats(6, 1));
    EXPECT_TRUE(succeeds(calls.start(call_of("s", NamedKind::AllReduce, data))));
    EXPECT_EQ(data, Floats(6, 3));
  });
}

TEST(NamedCalls, ThatWaitForEachOtherFailAndAreListed) {
  with_named_calls(3, [](int rank, const NamedCalls& calls) {
    calls.set_match_timeout(std::chrono::milliseconds(20));
    Floats data(1, 1);
    const Status status =
        outcome(calls.start(call_of(rank == 1 ? "b" : "a", NamedKind::AllReduce, data)));
    EXPECT_EQ(status.code(), Code::Mismatch);
    EXPECT_NE(status.message().find("only ranks 0, 2 have called all_reduce \"a\"; "
                                    "only rank 1 has called all_reduce \"b\""),
              std::string::npos)
        << status.message();
    EXPECT_TRUE(succeeds(calls.start(call_of("a", NamedKind::AllReduce, data))));
  });
}

TEST(NamedCalls, RefuseANameThatIsPending) {
  with_named_calls(2, [](int rank, const NamedCalls& calls) {
    Floats data(1, 1), other(1, 1);
    const NamedWork first = calls.start(call_of("x", NamedKind::AllReduce, data));
    if (rank == 0) {  // rank 1 comes to it later
      const Status status =
          thrown_by([&] { calls.start(call_of("x", NamedKind::AllReduce, other)); });
      if (!first.done()) {
        EXPECT_EQ(status.code(), Code::InvalidArgument);
      }
    }
    EXPECT_TRUE(succeeds(first));
  });
}

TEST(NamedCalls, GoOnWithoutRanksThatHaveJoined) {
  with_named_calls(3, [](int rank, const NamedCalls& calls) {
    for (const bool everything : {false, true}) {
      if (rank != 1) {
        Floats sum(3, 2), least(3, 2), mean(3, 3);
        auto call = call_of("least", NamedKind::AllReduce, least);
        call.op = ReduceOp::Min;
        const NamedWork work = calls.start(std::move(call));
        auto average = call_of("mean", NamedKind::AllReduce, mean);
        average.op = ReduceOp::Average;
        EXPECT_TRUE(succeeds(calls.start(std::move(average))));
        EXPECT_TRUE(succeeds(calls.start(call_of("sum", NamedKind::AllReduce, sum))));
        EXPECT_TRUE(succeeds(work));
        EXPECT_EQ(sum, Floats(3, 4));
        EXPECT_EQ(least, Floats(3, 2));
        EXPECT_EQ(mean, Floats(3, 2));
        const NamedWork gathered = calls.start(call_of("rows", NamedKind::AllGather, sum));
        EXPECT_EQ(outcome(gathered).code(), everything ? Code::Ok : Code::Mismatch);
        if (everything) {
          EXPECT_EQ(result_of<float>(gathered), Floats(6, 4));
        }
      }
      const NamedWork joined = calls.join(everything);
      ASSERT_TRUE(succeeds(joined));
      EXPECT_NE(joined.result().last_joined, 1);
    }
  });
}

TEST(NamedCalls, AdasumKeepsEqualVectorsAndAddsOrthogonalOnes) {
  for (const int size : {2, 3, 4})
    with_named_calls(size, [&](int rank, const NamedCalls& calls) {
      Floats equal{1, 2, 3, 4}, orthogonal(4, 0);
      orthogonal[static_cast<std::size_t>(rank)] = 2;
      auto call = call_of("both", NamedKind::Adasum, equal);
      call.tensors.push_back(call_of("", NamedKind::Adasum, orthogonal).tensors[0]);
      ASSERT_TRUE(succeeds(calls.start(std::move(call))));
      EXPECT_EQ(equal, (Floats{1, 2, 3, 4}));
      for (int r = 0; r < 4; ++r)
        EXPECT_EQ(orthogonal[static_cast<std::size_t>(r)], r < size ? 2 : 0);
    });
}

TEST(NamedCalls, OfARankThatLeavesFailAndNameIt) {
  World world = make_world(3);
  each_rank(3, [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    Floats data(3, 1);
    NamedWork work;
    {
      const NamedCalls calls(communicator);
      if (rank == 2) return;
      work = calls.start(call_of("x", NamedKind::AllReduce, data));
      const Status status = outcome(work);
      EXPECT_EQ(status.code(), Code::PeerLost) << status.to_string();
      EXPECT_EQ(status.rank(), 2);
    }
    EXPECT_EQ(data, Floats(3, 1));
  });
}

TEST(NamedCalls, CostTheSameInEveryStep) {
  with_named_calls(3, [](int rank, const NamedCalls& calls) {
    std::vector<Floats> data(64, Floats(10, 1));
    const auto step = [&] {
      const std::uint64_t before = calls.sent_bytes();
      std::vector<NamedWork> works;
      for (std::size_t i = 0; i < data.size(); ++i)
        works.push_back(
            calls.start(call_of("layer." + std::to_string(i), NamedKind::AllReduce, data[i])));
      for (const NamedWork& work : works) EXPECT_TRUE(succeeds(work));
      return calls.sent_bytes() - before;
    };
    const std::uint64_t first = step();
    std::uint64_t most = 0;
    for (int i = 0; i < 20; ++i) most = std::max(most, step());
    if (rank != 0) {
      EXPECT_LT(most, first);  // names and shapes are known by then
    }
  });
}

TEST(NamedCalls, RefuseLettersThatMakeNoSense) {
  std::mt19937 random(7);
  NamedCall call;
  call.name = "x";
  Floats data(3);
  call.tensors = {{data.data(), data.data(), DType::Float32, {3}}};
  LetterWriter good;
  good.number(static_cast<std::uint64_t>(Tell::Call));
  good.number(0);
  write(good, terms_of(call, 0, 2));
  const std::string letter = good.take();
  int refused = 0;
  for (int i = 0; i < 20'000; ++i) {
    std::string text = letter;
    for (int change = 0; change < 1 + i % 3; ++change)
      text[random() % text.size()] = static_cast<char>(random());
    text.resize(random() % (text.size() + 1));
    Coordinator coordinator({0, 1}, {});
    const Status status = thrown_by([&] { coordinator.hear(1, text); });
    refused += !status.is_ok();
    coordinator.decide();
  }
  EXPECT_GT(refused, 10'000);
}

}  // namespace
}  // namespace tersum::test
