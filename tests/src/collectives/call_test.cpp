// What collectives move, as GPUs and networks are told: the ranks must agree about it.
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

#include "src/collectives/collective_call.hpp"

namespace tersum::test {
namespace {

using runtime::CallKind;
using runtime::CallRuns;
using runtime::CollectiveCall;
using runtime::ElementRun;

/// A call of `rank` among `size`: 5 elements, or r + 3 * s from rank r to rank s.
CollectiveCall call_of(CallKind kind, int rank, int size) {
  CollectiveCall call{.kind = kind, .count = 5};
  if (kind == CallKind::Broadcast || kind == CallKind::Reduce) call.peer = size - 1;
  if (kind == CallKind::PointToPoint) {
    call.peer = size - 1 - rank;
    call.sending = rank == 0;
  }
  for (int r = 0; r < size; ++r) {
    const int from = kind == CallKind::AllGatherV ? r + 1 : r + 3 * rank;
    if (kind == CallKind::AllGatherV || kind == CallKind::AllToAllV)
      call.receive_counts.push_back(static_cast<std::size_t>(from));
    if (kind == CallKind::AllToAllV)
      call.send_counts.push_back(static_cast<std::size_t>(rank + 3 * r));
  }
  return call;
}

/// Elements of the run for, or of, one rank.
std::size_t count_of(const CallRuns::Runs& runs, int rank) {
  return runs[runs.size() > 1 ? static_cast<std::size_t>(rank) : 0].count;
}

TEST(CallRuns, EveryKindIsACollectiveThatRanksAgreeAboutOrIsRefused) {
  int collectives = 0;
  for (int number = 0; number < 256; ++number) {
    const auto kind = static_cast<CallKind>(number);
    const std::string name = to_string(kind);
    if (name == "unknown call" || kind == CallKind::Split || kind == CallKind::ExchangeSlice ||
        kind == CallKind::DeviceSetup || kind == CallKind::ReduceScatterV) {
      EXPECT_THROW(CallRuns({.kind = kind}, 0, 2), Error) << name;
      continue;
    }
    ++collectives;
    const int size = kind == CallKind::PointToPoint ? 2 : 3;
    std::vector<CallRuns> ranks;
    for (int r = 0; r < size; ++r) ranks.emplace_back(call_of(kind, r, size), r, size);
    for (int a = 0; a < size; ++a) {
      const CallRuns& from = ranks[static_cast<std::size_t>(a)];
      EXPECT_EQ(from.most_runs, ranks[0].most_runs) << name;
      EXPECT_GE(from.most_runs, std::max(from.out.size(), from.in.size())) << name;
      for (int b = 0; b < size; ++b) {
        const CallRuns& to = ranks[static_cast<std::size_t>(b)];
        if (a == b || from.out.empty() || to.in.empty()) continue;
        EXPECT_EQ(count_of(from.out, b), count_of(to.in, a))
            << name << " from " << a << " to " << b;
      }
    }
  }
  EXPECT_EQ(collectives, 10);
}

TEST(CallRuns, CountsWhatARankSendsAtLeast) {
  const auto sent = [](CallKind kind, int rank) {
    return CallRuns(call_of(kind, rank, 3), rank, 3).sent;
  };
  EXPECT_EQ(sent(CallKind::AllReduce, 0), 2u * 2 * 5 / 3);
  EXPECT_EQ(sent(CallKind::ReduceScatter, 0), 10u);
  EXPECT_EQ(sent(CallKind::AllGather, 0), 10u);
  EXPECT_EQ(sent(CallKind::AllGatherV, 1), 4u);
  EXPECT_EQ(sent(CallKind::AllToAll, 0), 10u);
  EXPECT_EQ(sent(CallKind::AllToAllV, 1), 1u + 7u);
  EXPECT_EQ(sent(CallKind::Broadcast, 0), 0u);
  EXPECT_EQ(sent(CallKind::Broadcast, 2), 10u);
  EXPECT_EQ(sent(CallKind::Reduce, 0), 5u);
  EXPECT_EQ(sent(CallKind::Reduce, 2), 0u);
}

TEST(CallRuns, LeavesOutWhatStaysOnTheRank) {
  CollectiveCall call{.kind = CallKind::AllToAllV};
  call.send_counts = {3, 50, 0};
  call.receive_counts = {7, 50, 90};
  const CallRuns runs(call, 1, 3);
  EXPECT_EQ(runs.out, (CallRuns::Runs{{0, 3}, {3, 0}, {53, 0}}));
  EXPECT_EQ(runs.in, (CallRuns::Runs{{0, 7}, {7, 0}, {57, 90}}));
  EXPECT_EQ(runs.longest, 90u);
  EXPECT_EQ(runs.most_runs, 3u);
}

TEST(CallRuns, SlicesAreShorterWhereARunEnds) {
  const ElementRun run{1000, 25};
  EXPECT_EQ(run.part(0, 10), 10u);
  EXPECT_EQ(run.part(20, 10), 5u);
  EXPECT_EQ(run.part(30, 10), 0u);
}

}  // namespace
}  // namespace tersum::test
