// Large collectives: what crosses the links of hosts, and what is left of those that fail half way.
#include <gtest/gtest.h>

#include <map>
#include <mutex>
#include <numeric>

#include "src/support.hpp"

namespace tersum::test {
namespace {

using Ints = std::vector<std::int32_t>;
constexpr DType kInt = DType::Int32;

/// A collective on tensors of `count` elements, of all ranks together. Rank 1 is the root.
struct LargeCall {
  std::string name;
  std::function<Work(Communicator&, const void* in, void* out, std::size_t count)> start;
  /// Element i of a rank's output, if element i of rank r's tensors is i + r; parts have `part`.
  std::function<int(int i, int rank, int ranks, int part)> result;
  /// What a link carries each way at most, in tensors, between so many hosts with equally many ranks.
  std::function<double(double hosts)> on_link;
};

std::vector<LargeCall> large_calls() {
  const auto part = [](Communicator& c, std::size_t n) {
    return n / static_cast<std::size_t>(c.size());
  };
  const auto sum = [](int i, int ranks) { return i * ranks + ranks * (ranks - 1) / 2; };
  return {
      {"all_reduce",
       [](auto& c, auto in, auto out, auto n) { return c.all_reduce(in, out, n, kInt); },
       [=](int i, int, int ranks, int) { return sum(i, ranks); },
       [](double h) { return 2 * (h - 1) / h; }},
      {"reduce_scatter",
       [=](auto& c, auto in, auto out, auto n) {
         return c.reduce_scatter(in, out, part(c, n), kInt);
       },
       [=](int i, int rank, int ranks, int p) {
         return i < p ? sum(rank * p + i, ranks) : i + rank;
       },
       [](double h) { return (h - 1) / h; }},
      {"all_gather",
       [=](auto& c, auto in, auto out, auto n) { return c.all_gather(in, out, part(c, n), kInt); },
       [](int i, int, int, int p) { return i % p + i / p; }, [](double h) { return (h - 1) / h; }},
      {"broadcast", [](auto& c, auto, auto out, auto n) { return c.broadcast(out, n, kInt, 1); },
       [](int i, int, int, int) { return i + 1; }, [](double) { return 1; }},
      {"reduce",
       [](auto& c, auto in, auto out, auto n) {
         return c.reduce(in, out, n, kInt, ReduceOp::Sum, 1);
       },
       [=](int i, int rank, int ranks, int) { return rank == 1 ? sum(i, ranks) : i + rank; },
       [](double) { return 1; }},
      {"all_to_all",
       [=](auto& c, auto in, auto out, auto n) { return c.all_to_all(in, out, part(c, n), kInt); },
       [](int i, int rank, int, int p) { return rank * p + i % p + i / p; }, nullptr},
  };
}

/// Makes the call on all ranks: outputs are right, or as before where it fails. Returns how often it did.
int failures_of(World& world, const LargeCall& call, int count, bool same_memory) {
  std::atomic<int> failures{0};
  const int ranks = static_cast<int>(world.size());
  each_rank(ranks, [&](int rank) {
    Ints in(static_cast<std::size_t>(count));
    std::iota(in.begin(), in.end(), rank);
    Ints out = in, expected = in;
    const Work work = call.start(world[static_cast<std::size_t>(rank)],
                                 same_memory ? out.data() : in.data(), out.data(), in.size());
    const bool good = outcome(work).is_ok();
    failures += good ? 0 : 1;
    for (int i = 0; i < count && good; ++i)
      expected[static_cast<std::size_t>(i)] = call.result(i, rank, ranks, count / ranks);
    EXPECT_TRUE(out == expected) << call.name << ", rank " << rank << ": "
                                 << work.status().to_string();
  });
  return failures;
}

/// Messages are late and overtake each other, and `heard` hears of all.
World make_watched(const std::string& hosts,
                   const std::function<void(int, int, std::size_t)>& heard) {
  return make_hosts(hosts, quiet(), [=](int rank, std::unique_ptr<transport::Transport> inner) {
    transport::FaultPlan plan;
    plan.max_delay = 3;
    plan.reorder = true;
    plan.on_send = [=](int peer, std::size_t bytes) { heard(rank, peer, bytes); };
    return transport::make_faulty_transport(std::move(inner), plan);
  });
}

TEST(LargeCollectives, CrossEachLinkAsIfHostsHadOneRank) {
  constexpr int kElements = 6 * 4 * 20'000;
  for (const auto& layout :
       {std::pair<std::string, int>{"aaabbb", 2}, {"abcabc", 3}, {"abcd", 4}}) {
    std::mutex mutex;
    std::map<std::pair<char, bool>, double> carried;  // by host and direction
    World world =
        make_watched(layout.first, [&](std::size_t from, std::size_t to, std::size_t bytes) {
          const std::lock_guard lock(mutex);
          if (layout.first[from] == layout.first[to]) return;
          carried[{layout.first[from], true}] += static_cast<double>(bytes);
          carried[{layout.first[to], false}] += static_cast<double>(bytes);
        });
    for (const LargeCall& call : large_calls()) {
      EXPECT_EQ(failures_of(world, call, kElements, false), 0);
      const std::lock_guard lock(mutex);
      double most = 0;
      for (const auto& link : std::exchange(carried, {})) most = std::max(most, link.second);
      if (!call.on_link) continue;
      EXPECT_NEAR(most, 4 * kElements * call.on_link(layout.second), 1)
          << call.name << layout.first;
    }
  }
}

TEST(LargeCollectives, TakeUnevenHostsAndTensorsThatOverlap) {
  for (const std::string hosts : {"aaa", "aba", "abcbb"}) {
    World world = make_watched(hosts, [](int, int, std::size_t) {});
    for (const LargeCall& call : large_calls())
      EXPECT_EQ(failures_of(world, call, 15 * 50'001, true), 0) << hosts;
  }
}

TEST(LargeCollectives, ThatFailHalfWayLeaveOutputsAsTheyWere) {
  constexpr int kElements = 3 << 20;
  for (const LargeCall& call : large_calls()) {
    std::vector<transport::FaultPlan> plans(3);
    plans[0].drops = {{1, 10}};  // of 16 pieces or more
    plans[1].drops = {{0, 10}};
    World world = make_faulty_world(plans, quiet(std::chrono::milliseconds(200)));
    EXPECT_GT(failures_of(world, call, kElements, call.name == "all_reduce"), 0) << call.name;
  }
}

}  // namespace
}  // namespace tersum::test
