// Several flows to one peer: how they share its messages, and how they end.
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <deque>
#include <numeric>
#include <ranges>
#include <set>

#include "transport/base/fork.hpp"
#include "transport/liar.hpp"
#include "transport/sockets/flow_balance.hpp"
#include "transport/support.hpp"

namespace tersum::transport::testing {
namespace flows {
namespace {

using Seconds = std::chrono::duration<double>;

constexpr std::size_t kWindow = 768 << 10;
constexpr double kOtherClock = 12345.6;

/// Flows of given rates, in simulated time. A sender keeps some messages in flight, and starts one
/// when the oldest has arrived whole, as a pipeline does.
class Simulation {
 public:
  Simulation(std::vector<double> bytes_per_second, double round_trip, bool may_use_one = false)
      : rates(std::move(bytes_per_second)),
        balance(rates.size(), kWindow, may_use_one),
        round_trip_(round_trip),
        free_at_(rates.size()) {}

  /// The share of all rates that arrives in the next so many seconds.
  double run(double seconds, std::size_t message_bytes, std::size_t messages) {
    double arrived = 0;
    const double begin = now_;
    while (now_ < begin + seconds) {
      while (messages_.size() < messages) messages_.push_back({message_bytes, message_bytes});
      feed();
      const auto first = std::ranges::min_element(pieces_, {}, &Piece::acknowledged);
      now_ = first->acknowledged;
      balance.on_arrived(first->cut, time(first->sent), first->arrived + kOtherClock, time(now_));
      first->of->missing -= first->cut.bytes;
      arrived += static_cast<double>(first->cut.bytes);
      pieces_.erase(first);
      while (!messages_.empty() && messages_.front().missing == 0) messages_.pop_front();
    }
    return arrived / (now_ - begin) / std::accumulate(rates.begin(), rates.end(), 0.0);
  }

  std::vector<double> rates;
  FlowBalance balance;
  double lateness = 0;       ///< of acknowledgements
  bool is_one_link = false;  ///< the flows take turns, so each has its rate only while it is alone
  std::set<std::size_t> used;

 private:
  struct Message {
    std::size_t uncut, missing;
  };
  struct Piece {
    FlowBalance::Cut cut;
    Message* of;
    double sent, arrived, acknowledged;
  };

  static FlowBalance::Clock::time_point time(double seconds) {
    return FlowBalance::Clock::time_point(
        std::chrono::duration_cast<FlowBalance::Clock::duration>(Seconds(seconds)));
  }

  void feed() {
    std::size_t waiting = 0;
    for (const Message& message : messages_) waiting += message.uncut;
    for (Message& message : messages_) {
      while (message.uncut > 0) {
        const auto cut = balance.next(message.uncut, waiting, time(now_));
        if (!cut) return;
        balance.on_sent(*cut, time(now_));
        used.insert(cut->flow);
        double& free_at = free_at_[is_one_link ? 0 : cut->flow];
        free_at = std::max(free_at, now_) + static_cast<double>(cut->bytes) / rates[cut->flow];
        pieces_.push_back({*cut, &message, now_, free_at, free_at + round_trip_ + lateness});
        message.uncut -= cut->bytes;
        waiting -= cut->bytes;
      }
    }
  }

  const double round_trip_;
  double now_ = 0;
  std::vector<double> free_at_;
  std::deque<Message> messages_;
  std::vector<Piece> pieces_;
};

TEST(FlowBalance, FillsAllFlowsAlsoIfOneIsSlow) {
  for (const double rate : {2.5e6, 6e8}) {
    for (const std::size_t count : {2u, 5u, 12u}) {
      for (const double first : {1.0, 0.1, 0.03}) {
        SCOPED_TRACE(::testing::Message() << count << " flows of " << rate << ", one " << first);
        Simulation link(std::vector(count, rate), 100e-6);
        link.rates.front() *= first;
        const double seconds = std::max(2e7 / rate, 0.3);
        link.run(seconds, 1 << 20, 16);
        EXPECT_GT(link.run(seconds, 1 << 20, 16), 0.9);
      }
    }
  }
}

TEST(FlowBalance, SpreadsSmallMessagesAroundASlowFlow) {
  Simulation link(std::vector(6, 2.5e6), 100e-6);
  link.rates[2] /= 10;
  link.run(1, 33 << 10, 16);
  EXPECT_GT(link.run(5, 33 << 10, 16), 0.7);
}

TEST(FlowBalance, FollowsAFlowThatSlowsDownAndRecovers) {
  Simulation link(std::vector(3, 5e6), 100e-6);
  for (const double rate : {5e6, 2.5e5, 5e6}) {
    link.rates[1] = rate;
    link.run(5, 1 << 20, 8);
    EXPECT_GT(link.run(2, 1 << 20, 8), 0.9) << rate;
  }
}

TEST(FlowBalance, ReportsTheRateOfTheLastSeconds) {
  Simulation link(std::vector(3, 5e6), 100e-6);
  for (const double rate : {5e6, 1e6, 5e6}) {
    link.rates.assign(3, rate);
    link.run(8, 1 << 20, 8);
    EXPECT_NEAR(link.balance.bytes_per_second(), 3 * rate, 0.5 * rate);
  }
}

TEST(FlowBalance, KeepsLittleInFlightOnASlowLinkAndEnoughOnALongOne) {
  Simulation slow(std::vector(12, 1e6), 100e-6);
  slow.run(2, 1 << 20, 16);
  EXPECT_LT(slow.balance.window(), 3 * kWindow);
  EXPECT_NEAR(slow.balance.bytes_per_second(), 12e6, 1e6);
  Simulation distant(std::vector(12, 1e7), 0.08);
  distant.run(5, 1 << 20, 64);
  EXPECT_GT(distant.run(2, 1 << 20, 64), 0.9);
}

TEST(FlowBalance, FillsTheLinkWhileAcknowledgementsWaitInAQueue) {
  Simulation link(std::vector(6, 5e6), 100e-6);
  link.run(0.5, 1 << 20, 16);
  link.lateness = 0.06;
  link.run(1, 1 << 20, 16);
  EXPECT_GT(link.run(2, 1 << 20, 16), 0.9);
}

TEST(FlowBalance, UsesOneFlowOnASlowLinkOnly) {
  for (const auto& [rate, flows] : {std::pair(3e6, 1u), std::pair(1e8, 12u)}) {
    Simulation link(std::vector(12, rate), 100e-6, true);
    link.is_one_link = true;
    link.run(4e6 / rate, 1 << 20, 16);
    link.used.clear();
    EXPECT_GT(12 * link.run(3e7 / rate, 1 << 20, 16), 0.95);
    EXPECT_EQ(link.used.size(), flows) << rate;
  }
}

TEST(FlowBalance, KeepsLessInFlightOnASlowLinkThanASwitchQueues) {
  Simulation link(std::vector(12, 1.5e6), 100e-6, true);  // a third of 36 Mbit/s
  link.is_one_link = true;
  link.balance.share_link(3);
  link.run(3, 1 << 20, 16);
  EXPECT_GT(12 * link.run(5, 1 << 20, 16), 0.95);
  EXPECT_LT(link.balance.window(), 1.5e6 * 0.02);
}

TEST(FlowBalance, ReturnsToAllFlowsIfEachHasALimit) {
  for (const std::size_t message_bytes : {1u << 20, 20u << 10}) {
    Simulation link(std::vector(12, 1e6), 100e-6, true);
    link.run(5, message_bytes, 1);  // a small message at a time shows only one flow's rate
    link.run(10, 1 << 20, 16);
    EXPECT_GT(link.run(60, 1 << 20, 16), 0.9);
  }
}

TEST(FlowBalance, FindsAllFlowsAgainWhenALinkHasBecomeFaster) {
  Simulation link(std::vector(12, 5e6), 100e-6, true);
  link.is_one_link = true;
  link.run(2, 1 << 20, 16);
  link.is_one_link = false;
  link.run(60, 1 << 20, 16);
  EXPECT_GT(link.run(5, 1 << 20, 16), 0.9);
}

/// The parameter is the number of threads.
class Flows : public ::testing::TestWithParam<int> {
 protected:
  static SocketOptions options() {
    return {.secret = kSecret, .connections = 3, .threads = GetParam()};
  }
  /// Two ranks whose flows are open.
  Flows() : job(factory_of("flows", [](int) { return make_socket_transport(options()); }), 2) {
    expect_delivery(job, 0, 1);
    expect_delivery(job, 1, 0);
  }

  TestRequest send, receive, cancelled;
  Job job;
};
INSTANTIATE_TEST_SUITE_P(Threads, Flows, ::testing::Values(0, 2));

/// This process's TCP connections that have received more than so many bytes.
std::vector<int> connections_that_got(std::uint64_t bytes) {
  std::vector<int> found;
  for (const int socket : std::views::iota(0, 1024)) {
    std::array<std::uint64_t, 17> info{};  // ends with tcpi_bytes_received
    socklen_t size = sizeof(info);
    if (::getsockopt(socket, IPPROTO_TCP, TCP_INFO, info.data(), &size) == 0 &&
        info.back() > bytes) {
      found.push_back(socket);
    }
  }
  return found;
}

TEST_P(Flows, AllCarryPartsOfOneMessage) {
  EXPECT_EQ(connections_that_got(4000).size(), 6u);
}

TEST_P(Flows, KeepTheOrderOfPushedAndOtherMessages) {
  constexpr std::array<std::size_t, 5> kSizes{60'000, 10, 20'000, 200'000, 65'536};
  constexpr std::size_t kMessages = 100;
  std::vector<std::vector<std::byte>> data, into;
  std::vector<TestRequest> sends(kMessages), receives(kMessages);
  for (std::size_t i = 0; i < kMessages; ++i) {
    data.push_back(pattern(kSizes[i % kSizes.size()], i));
    into.emplace_back(data[i].size());
    job[0].post_send(1, envelope(7), view(data[i]), sends[i]);
  }
  // Small ones need no receive.
  ASSERT_TRUE(job.pump([&] { return sends[0].done() && sends[2].done(); }));
  for (std::size_t i = 0; i < kMessages; ++i) {
    job[1].post_receive(0, envelope(7).key, room(into[i]), receives[i]);
  }
  ASSERT_TRUE(job.pump([&] {
    return std::ranges::all_of(receives, &TestRequest::done) &&
           std::ranges::all_of(sends, &TestRequest::done);
  }));
  EXPECT_TRUE(into == data);
}

TEST_P(Flows, ACancelledSendLeavesItsReceiveToTheNext) {
  for (const std::size_t bytes : {std::size_t{30'000}, std::size_t{32} << 20}) {
    const auto unwanted = pattern(bytes, 1), data = pattern(20'000, 2);
    std::vector<std::byte> into(bytes);
    TestRequest withdrawn, next, waiting;
    const std::size_t heard = job.listener(1).arrivals.size();
    job[1].post_receive(0, envelope(2).key, room(into), waiting);
    job[0].post_send(1, envelope(2), view(unwanted), withdrawn);
    if (bytes > kLargestSmall) {  // until it has been asked for, and its first pieces are cut
      ASSERT_TRUE(job.pump([&] { return job.listener(1).arrivals.size() > heard; }));
      for (const int rank : {1, 1, 0, 0}) job[rank].progress();
    }
    job[0].cancel(withdrawn);
    job[0].post_send(1, envelope(2), view(data), next);
    ASSERT_TRUE(job.pump([&] { return withdrawn.done() && next.done() && waiting.done(); }));
    EXPECT_EQ(withdrawn.status.code(), Code::Aborted);
    expect_delivery(job);
    EXPECT_EQ(waiting.bytes, data.size());
    EXPECT_TRUE(same(std::span(into).first(data.size()), data));
  }
}

TEST_P(Flows, ACancelledReceiveIsNotWrittenTo) {
  const auto data = pattern(32 << 20, 1);
  std::vector<std::byte> into(data.size());
  job[1].post_receive(0, envelope(2).key, room(into), cancelled);
  job[0].post_send(1, envelope(2), view(data), send);
  ASSERT_TRUE(job.pump([&] { return !connections_that_got(2 << 20).empty(); }));
  job[1].cancel(cancelled);
  ASSERT_TRUE(job.pump([&] { return cancelled.done(); }));
  std::ranges::fill(into, std::byte{0x55});
  ASSERT_TRUE(job.pump([&] { return send.done(); }));
  expect_delivery(job);
  EXPECT_TRUE(same(into, std::vector(into.size(), std::byte{0x55})));
}

TEST_P(Flows, APeerThatWasGivenUpTakesNoBytesThatHaveChangedSince) {
  auto data = pattern(24 << 20, 1);
  std::vector<std::byte> into(data.size());
  for (TestRequest* const request : {&cancelled, &receive}) {  // the first time, pieces grow
    TestRequest sending;
    job[1].post_receive(0, envelope(2).key, room(into), *request);
    job[0].post_send(1, envelope(2), view(data), sending);
    if (request == &receive) {
      ASSERT_TRUE(
          job.pump([&] { return !connections_that_got(12 << 20).empty() || receive.done(); }));
      job[0].disconnect(1, {Code::PeerLost, "it hangs"});
      while (!sending.done()) job[0].progress();
      std::ranges::fill(data, std::byte{7});
    }
    ASSERT_TRUE(job.pump([&] { return sending.done() && request->done(); }));
  }
  EXPECT_TRUE(receive.status.code() == Code::PeerLost || same(into, pattern(into.size(), 1)));
}

TEST_P(Flows, WhatWasPushedBeforeAGoodByeCanStillBeReceived) {
  const auto data = pattern(60'000, 1);
  std::vector<std::byte> into(data.size());
  job[0].post_send(1, envelope(2), view(data), send);
  job[0].close(kHang);  // rank 1 does nothing meanwhile
  EXPECT_TRUE(send.status.is_ok()) << send.status.to_string();
  job[1].post_receive(0, envelope(3).key, {}, cancelled);
  ASSERT_TRUE(job.pump([&] { return cancelled.done(); }));
  EXPECT_NE(cancelled.status.message().find("left"), std::string::npos);
  job[1].post_receive(0, envelope(2).key, room(into), receive);
  ASSERT_TRUE(job.pump([&] { return receive.done(); }));
  EXPECT_TRUE(same(into, data));
  EXPECT_TRUE(job.listener(1).failures.empty());
}

TEST_P(Flows, OneThatBreaksIsAFailureOfThePeer) {
  ASSERT_EQ(::shutdown(connections_that_got(4000).at(0), SHUT_RDWR), 0);
  ASSERT_TRUE(job.pump([&] {
    return job.listener(0).failures.size() == 1 && job.listener(1).failures.size() == 1;
  }));
}

TEST_P(Flows, AChildOfForkLeavesThemAlone) {
  before_fork();
  const pid_t child = ::fork();
  if (child == 0) {
    after_fork_in_child();
    job.destroy(0);
    ::_exit(0);
  }
  after_fork_in_parent();
  int status = -1;
  ASSERT_EQ(::waitpid(child, &status, 0), child);
  EXPECT_EQ(status, 0);
  expect_delivery(job);
}

TEST_P(Flows, NonsenseOnOneBreaksThePeer) {
  using Kind = PieceHeader::Kind;
  const std::vector<PieceHeader> lies = {
      {.magic = 1, .bytes = 8, .message_bytes = 8},
      {.kind = static_cast<Kind>(9), .bytes = 8, .message_bytes = 8},
      {.bytes = 8, .offset = ~std::uint64_t{0}, .message_bytes = 8},
      {.kind = Kind::Pushed, .bytes = 8, .message_bytes = std::uint64_t{1} << 40}};
  std::vector<Liar> liars(lies.size());
  std::vector<TestListener> listeners(lies.size());
  std::vector<std::unique_ptr<Transport>> victims;
  for (std::size_t i = 0; i < lies.size(); ++i) {
    Transport& victim = *victims.emplace_back(make_socket_transport(options()));
    victim.connect(0, {victim.address(), liars[i].address()}, listeners[i]);
    liars[i].enter(victim, [&] { victim.progress(); }, 1);
    liars[i].say(&lies[i], sizeof(PieceHeader));
  }
  ASSERT_TRUE(job.pump([&] {
    for (const auto& victim : victims) victim->progress();
    return std::ranges::all_of(listeners, [](const auto& one) { return !one.failures.empty(); });
  }));
  for (const TestListener& listener : listeners) {
    EXPECT_NE(listener.failures[0].second.message().find("no piece"), std::string::npos);
  }
}

}  // namespace
}  // namespace flows
}  // namespace tersum::transport::testing
