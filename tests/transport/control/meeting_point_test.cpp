// Where ranks find rank 0 when it may be at one of several ports.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <atomic>
#include <future>
#include <utility>

#include "control_support.hpp"
#include "transport/control/join.hpp"

namespace tersum::transport::testing {
namespace {

using ::testing::HasSubstr;

TEST(MeetingPoint, MeetsAtTheNextPortIfOneIsTaken) {
  FreePort silent_port, foreign_port, port;
  boost::asio::io_context context;
  const auto silent = RawPeer::listen(context, silent_port.port());  // like torchrun's store
  auto foreign = RawPeer::listen(context, foreign_port.port());
  std::thread talker([&] {
    RawPeer peer;
    peer.accept_from(foreign);
    peer.send_raw("SSH-2.0-OpenSSH_9.2\r\n");
    EXPECT_TRUE(peer.closed_by_peer());
  });
  auto ranks = make_ranks(2, port.port());
  for (auto& rank : ranks) {
    rank->request.root_ports = {silent_port.port(), foreign_port.port(), port.port()};
  }
  run_ranks(ranks, [](TestRank& rank) { EXPECT_TRUE(rank.join()); });
  talker.join();
}

TEST(MeetingPoint, OfTwoRunsAtTheSamePortsFindsTheirOwn) {
  FreePort first, second;
  std::vector<std::unique_ptr<TestRank>> ranks;
  for (const std::uint64_t run : {1, 2}) {
    for (auto& rank : make_ranks(3, 0)) {
      rank->request.root_ports = {first.port(), second.port()};
      rank->request.run = run;
      rank->request.host_id = "run " + std::to_string(run);
      ranks.push_back(std::move(rank));
    }
  }
  run_ranks(ranks, [](TestRank& rank) { EXPECT_TRUE(rank.join()); });
  for (const auto& rank : ranks) {
    ASSERT_TRUE(rank->plane);
    for (const Member& member : rank->plane->members()) {
      EXPECT_EQ(member.host_id, rank->request.host_id);
    }
  }
  for (auto& rank : ranks) rank->plane.reset();
}

TEST(MeetingPoint, NamesTheJobThatHasItAndLeavesThatJobAlone) {
  FreePort port;
  auto ranks = make_ranks(2, port.port());
  for (auto& rank : ranks) {
    rank->request.run = 1;
    rank->request.run_name = "the first\x1b";
  }
  const auto expect_failure = [&](int rank, std::uint64_t run) {
    JoinRequest request = request_of(rank, 2, port.port());
    request.run = run;
    request.join_timeout = 500ms;
    TestRank other(request);
    ASSERT_FALSE(other.join());
    EXPECT_THAT(other.join_error->message(), HasSubstr("another job (the first?)"));
  };
  run_ranks(ranks, [&](TestRank& rank) {
    if (rank.request.rank == 1) {
      boost::asio::io_context context;
      while (!control::greeting_at_root(context, rank.request)) {
      }
      expect_failure(0, 2);
      expect_failure(1, 2);
      expect_failure(1, 0);  // of a job without a launcher
    }
    EXPECT_TRUE(rank.join());
  });
}

TEST(MeetingPoint, NamesAllPortsWhereRankZeroMayBe) {
  FreePort first, second;
  JoinRequest request = request_of(1, 2, first.port());
  request.root_ports.push_back(second.port());
  request.join_timeout = 200ms;
  TestRank rank(request);
  ASSERT_FALSE(rank.join());
  EXPECT_THAT(rank.join_error->message(),
              HasSubstr("127.0.0.1:" + std::to_string(first.port()) + " (or port " +
                        std::to_string(second.port()) + ")"));
}

TEST(Join, MayFollowAtOnceOneThatHasTimedOut) {
  FreePort port;
  auto ranks = make_ranks(3, port.port());
  std::promise<void> all_told;
  const std::shared_future<void> come = all_told.get_future();
  std::atomic<int> told = 0;
  run_ranks(ranks, [&](TestRank& rank) {
    if (rank.request.rank == 2) {
      come.wait();  // it is late
    } else {
      const auto patience = std::exchange(rank.request.join_timeout, 300ms);
      EXPECT_FALSE(rank.join());
      rank.request.join_timeout = patience;
      if (++told == 2) all_told.set_value();
    }
    EXPECT_TRUE(rank.join()) << rank.join_error->to_string();
  });
}

}  // namespace
}  // namespace tersum::transport::testing
