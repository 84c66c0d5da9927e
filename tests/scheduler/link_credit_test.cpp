// The credit that follows the link, with the real scheduler on simulated networks.
#include "scheduler/link_credit.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <chrono>
#include <deque>
#include <utility>

namespace tersum::scheduler {
namespace {

using std::chrono::microseconds;
using std::chrono::milliseconds;

constexpr std::size_t kSlice = 1 << 20, kFull = 8 * kSlice;
constexpr SliceId kInARound = 48;

/// A slice is computed, beside any number of others; waits for the link; and takes three round
/// trips.
struct Network {
  double gbit = 1;
  Time round_trip = microseconds(100);
  Time working = microseconds(500);
  double compression = 1;
  Time hidden{0};  ///< a delay that the transport does not know
  bool knows_round_trip = true;
};

/// Returns the time of the round.
Time run_round(LinkCredit& credit, const Network& network) {
  const double payload = kSlice / network.compression;
  const Time on_link(static_cast<Time::rep>(8 * payload / network.gbit));
  Scheduler scheduler({.credit_bytes = credit.bytes()});
  for (SliceId slice = 0; slice < kInARound; ++slice) scheduler.on_ready(slice, 0, kSlice);
  std::deque<std::pair<Time, SliceId>> ends;
  Time now{0}, link_free{0};
  credit.begin_round();
  for (SliceId done = 0; done < kInARound; ++done) {
    while (const auto grant = scheduler.next()) {
      credit.on_start(now);
      link_free = std::max(link_free, now + network.working) + on_link;
      ends.emplace_back(link_free + 3 * network.round_trip + network.hidden, grant->slice);
    }
    now = ends.front().first;
    scheduler.on_done(ends.front().second);
    credit.on_done(now, kSlice, network.working);
    ends.pop_front();
  }
  credit.end_round({static_cast<std::uint64_t>(payload * kInARound),
                    network.knows_round_trip ? std::optional(network.round_trip) : std::nullopt});
  return now;
}

/// The time of so many rounds, in times of what they take with the full credit.
double slowdown(LinkCredit& credit, const Network& network, int rounds) {
  LinkCredit untouched(kFull, kSlice);
  const Time with_full = run_round(untouched, network);
  Time sum{0};
  for (int round = 0; round < rounds; ++round) sum += run_round(credit, network);
  return static_cast<double>(sum.count()) / static_cast<double>(rounds * with_full.count());
}

std::size_t slices_in_flight(const LinkCredit& credit) {
  return (credit.bytes() + kSlice - 1) / kSlice;
}

std::size_t slices_after_some_rounds(const Network& network) {
  LinkCredit credit(kFull, kSlice);
  EXPECT_LT(slowdown(credit, network, 30), 1.001);
  return slices_in_flight(credit);
}

TEST(LinkCredit, IsOneSliceAndTwiceWhatIsElsewhere) {
  LinkCredit credit(100'000, 1000);
  for (int round = 0; round < LinkCredit::kRounds; ++round) {
    EXPECT_EQ(credit.bytes(), 100'000u);
    for (const int begin : {0, 5000}) {  // the pause between them does not count
      credit.on_start(milliseconds(begin));
      credit.on_start(milliseconds(begin + 100));
      credit.on_done(milliseconds(begin + 400), 1000, milliseconds(125));
      credit.on_done(milliseconds(begin + 500), 1000, milliseconds(125));
    }
    credit.end_round({4000, microseconds(15'625)});
  }
  // 4,000 bytes a second, for 125 ms of work and four round trips: 750 bytes.
  EXPECT_EQ(credit.bytes(), 2500u);
}

TEST(LinkCredit, ASlowNearLinkHasTwoSlicesInFlight) {
  EXPECT_EQ(slices_after_some_rounds({.gbit = 1}), 2u);
  EXPECT_EQ(slices_after_some_rounds({.gbit = 0.01}), 2u);
  EXPECT_EQ(slices_after_some_rounds({.gbit = 0.15, .working = milliseconds(2), .compression = 8}),
            2u);
}

TEST(LinkCredit, FastFarAndUnknownLinksKeepAllOfIt) {
  EXPECT_EQ(slices_after_some_rounds({.gbit = 4}), 8u);
  EXPECT_EQ(slices_after_some_rounds({.gbit = 100}), 8u);
  EXPECT_EQ(slices_after_some_rounds({.gbit = 1, .round_trip = milliseconds(80)}), 8u);
  EXPECT_EQ(slices_after_some_rounds({.gbit = 1, .knows_round_trip = false}), 8u);
}

TEST(LinkCredit, ThreadsThatCompressKeepTheirWork) {
  EXPECT_EQ(slices_after_some_rounds({.working = milliseconds(30), .compression = 50}), 8u);
}

TEST(LinkCredit, NoNetworkGetsSlower) {
  for (const double gbit : {0.01, 0.15, 1.0, 2.5, 10.0})
    for (const int round_trip_us : {0, 100, 1000, 5000, 20'000, 80'000})
      for (const int working_us : {0, 1000, 10'000, 100'000})
        for (const double compression : {1, 8, 100}) {
          LinkCredit credit(kFull, kSlice);
          const Network network{gbit, microseconds(round_trip_us), microseconds(working_us),
                                compression};
          EXPECT_LT(slowdown(credit, network, 12), 1.001)
              << gbit << " Gbit/s, " << round_trip_us << " us, " << working_us << " us of work, "
              << compression << " times fewer bytes";
        }
}

TEST(LinkCredit, ADelayThatNobodyReportsCostsEverFewerRounds) {
  const Network proxied{.hidden = milliseconds(240)};
  LinkCredit credit(kFull, kSlice);
  slowdown(credit, proxied, LinkCredit::kRounds);
  EXPECT_GT(slowdown(credit, proxied, LinkCredit::kRounds), 2);
  EXPECT_EQ(credit.bytes(), kFull);
  EXPECT_LT(slowdown(credit, proxied, 3000), 1.02);
  EXPECT_LT(slowdown(credit, proxied, 9000), 1.002);
}

TEST(LinkCredit, FollowsALinkThatChanges) {
  LinkCredit credit(kFull, kSlice);
  for (int time = 0; time < 5; ++time) {
    for (const double gbit : {1.0, 0.1}) {  // the second looks as if the credit were too small
      slowdown(credit, {.gbit = gbit}, 3 * LinkCredit::kRounds);
      EXPECT_EQ(slices_in_flight(credit), 2u) << gbit;
    }
    slowdown(credit, {.gbit = 10}, LinkCredit::kRounds);
    EXPECT_EQ(credit.bytes(), kFull);
  }
}

TEST(LinkCredit, RoundsWithALatePeerTakeNothingFromAFastLink) {
  LinkCredit credit(kFull, kSlice);
  for (int round = 0; round < 30; ++round) {
    const bool is_late = round % LinkCredit::kRounds != 1;
    run_round(credit, {.gbit = 10, .hidden = milliseconds(is_late ? 100 : 0)});
    EXPECT_EQ(credit.bytes(), kFull);
  }
}

TEST(LinkCredit, ForgetsARoundThatHasFailed) {
  LinkCredit credit(kFull, kSlice);
  credit.on_start(Time{0});
  slowdown(credit, {}, LinkCredit::kRounds);
  EXPECT_EQ(slices_in_flight(credit), 2u);
}

}  // namespace
}  // namespace tersum::scheduler
