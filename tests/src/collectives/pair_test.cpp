// Send and receive.
#include <gtest/gtest.h>

#include <numeric>
#include <vector>

#include "src/numbers.hpp"
#include "src/support.hpp"

namespace tersum::test {
namespace {

CallOptions tagged(int tag) {
  CallOptions options;
  options.tag = tag;
  return options;
}

TEST(SendReceive, MovesEveryDTypeAndCount) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    for (DType dtype : kAllDTypes)
      for (std::size_t count : {0u, 1u, 7u, 1000u, 70001u}) {
        const auto expected = pattern(dtype, ReduceOp::Sum, 4, count);
        Guarded data(expected.size());
        if (rank == 0) {
          if (count > 0) std::memcpy(data.data(), expected.data(), expected.size());
          ASSERT_TRUE(succeeds(world[0].send(data.data(), count, dtype, 1)));
        } else {
          ASSERT_TRUE(succeeds(world[1].receive(data.data(), count, dtype, 0)));
        }
        EXPECT_TRUE(same_bytes(data.view(), expected) && data.intact());
      }
  });
}

TEST(SendReceive, GoesBothWaysAtOnce) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    std::vector<std::int32_t> out(100000, rank), in(100000, -1);
    const Work sent = c.send(out.data(), out.size(), DType::Int32, 1 - rank);
    const Work got = c.receive(in.data(), in.size(), DType::Int32, 1 - rank);
    EXPECT_TRUE(succeeds(sent));
    EXPECT_TRUE(succeeds(got));
    EXPECT_EQ(in, std::vector<std::int32_t>(100000, 1 - rank));
  });
}

TEST(SendReceive, MessagesWithDifferentTagsDoNotWaitForEachOther) {
  World world = make_world(2);
  std::vector<std::int32_t> out{1, 2, 3}, in(3);
  std::vector<Work> sent;
  for (const std::size_t i : {0u, 1u, 2u})  // tags 0, 7, 0
    sent.push_back(world[0].send(&out[i], 1, DType::Int32, 1, tagged(i == 1 ? 7 : 0)));
  EXPECT_TRUE(succeeds(world[1].receive(&in[1], 1, DType::Int32, 0, tagged(7))));
  EXPECT_TRUE(succeeds(world[1].receive(&in[0], 1, DType::Int32, 0)));
  EXPECT_TRUE(succeeds(world[1].receive(&in[2], 1, DType::Int32, 0)));
  for (const Work& work : sent) EXPECT_TRUE(succeeds(work));
  EXPECT_EQ(in, out);
  EXPECT_EQ(thrown_by([&] { world[0].send(out.data(), 1, DType::Int32, 1, tagged(-1)); }).code(),
            Code::InvalidArgument);
}

TEST(SendReceive, ManyMessagesMeetInTheirOrder) {
  constexpr std::size_t kMessages = 300;
  World world = make_world(3);
  each_rank(3, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    std::vector<Work> works;
    std::vector<std::vector<std::int64_t>> out(3), in(3);
    for (int peer = 0; peer < 3; ++peer) {
      const auto p = static_cast<std::size_t>(peer);
      out[p].resize(kMessages);
      in[p].assign(kMessages, -1);
      std::iota(out[p].begin(), out[p].end(), 1000 * (10 * rank + peer));
    }
    // Receives first on one rank, sends first on another, in turns on the third.
    for (std::size_t i = 0; i < kMessages; ++i)
      for (int peer = 0; peer < 3; ++peer) {
        if (peer == rank) continue;
        auto& from = in[static_cast<std::size_t>(peer)];
        auto& to = out[static_cast<std::size_t>(peer)];
        if (rank == 0 || (rank == 2 && i % 2 == 0)) {
          works.push_back(c.receive(&from[i], 1, DType::Int64, peer));
          works.push_back(c.send(&to[i], 1, DType::Int64, peer));
        } else {
          works.push_back(c.send(&to[i], 1, DType::Int64, peer));
          works.push_back(c.receive(&from[i], 1, DType::Int64, peer));
        }
      }
    for (const Work& work : works) ASSERT_TRUE(succeeds(work));
    for (int peer = 0; peer < 3; ++peer)
      for (std::size_t i = 0; i < kMessages && peer != rank; ++i)
        ASSERT_EQ(in[static_cast<std::size_t>(peer)][i],
                  1000 * (10 * peer + rank) + static_cast<std::int64_t>(i));
  });
}

TEST(SendReceive, MixesWithCollectives) {
  World world = make_world(3);
  each_rank(3, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    for (int turn = 0; turn < 50; ++turn) {
      int value = rank + turn, got = -1;
      float sum = static_cast<float>(rank);
      const Work reduced = c.all_reduce(&sum, &sum, 1, DType::Float32);
      const Work sent = c.send(&value, 1, DType::Int32, (rank + 1) % 3);
      const Work received = c.receive(&got, 1, DType::Int32, (rank + 2) % 3);
      ASSERT_TRUE(succeeds(received) && succeeds(sent) && succeeds(reduced));
      EXPECT_EQ(got, (rank + 2) % 3 + turn);
      EXPECT_EQ(sum, 3.0f);
    }
  });
}

TEST(SendReceive, ManyMessagesInOneCallMeetSingleOnes) {
  World world = make_world(3);
  each_rank(3, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    std::vector<std::int32_t> out{rank, 10 + rank, 20 + rank}, in(6, -1);
    const int next = (rank + 1) % 3, previous = (rank + 2) % 3;
    const auto message = [](std::int32_t* data, std::size_t count, int peer, bool sending) {
      return Message{data, count, DType::Int32, peer, sending};
    };
    if (rank == 2) {  // one by one, with an empty one between them
      EXPECT_TRUE(succeeds(c.send_receive(
          std::vector{message(out.data(), 3, 2, true), message(in.data(), 3, 2, false)})));
      std::vector<Work> works;
      for (const std::size_t i : {0u, 1u, 2u}) {
        const std::size_t count = i != 1;
        works.push_back(c.send(&out[i], count, DType::Int32, next));
        works.push_back(c.receive(&in[3 + i], count, DType::Int32, previous));
      }
      for (const Work& work : works) EXPECT_TRUE(succeeds(work));
    } else {
      EXPECT_TRUE(succeeds(c.send_receive(
          std::vector{message(out.data(), 3, rank, true), message(&out[0], 1, next, true),
                      message(&out[1], 0, next, true), message(&out[2], 1, next, true),
                      message(&in[3], 1, previous, false), message(&in[4], 0, previous, false),
                      message(&in[5], 1, previous, false), message(in.data(), 3, rank, false)})));
    }
    EXPECT_EQ(in,
              (std::vector<std::int32_t>{rank, 10 + rank, 20 + rank, previous, -1, 20 + previous}));
    EXPECT_TRUE(succeeds(c.send_receive({})));
    EXPECT_EQ(
        thrown_by([&] { c.send_receive(std::vector{message(out.data(), 1, rank, true)}); }).code(),
        Code::InvalidArgument);
  });
}

TEST(ReceiveFromAnyRank, TakesWhatComesAndSaysWhoseItWas) {
  World world = make_world(3);
  int out[3] = {10, 11, 12}, in[2] = {-1, -1};
  const Work first = world[0].receive(&in[0], 1, DType::Int32, kAnyRank);
  EXPECT_EQ(first.source(), -1);
  const Work second = world[0].receive(&in[1], 1, DType::Int32, kAnyRank);
  const Work late = world[2].send(&out[2], 1, DType::Int32, 0);
  EXPECT_TRUE(succeeds(late) && succeeds(first));
  EXPECT_EQ(first.source(), 2);
  EXPECT_EQ(in[0], 12);
  EXPECT_FALSE(second.done());
  EXPECT_TRUE(succeeds(world[1].send(&out[1], 1, DType::Int32, 0)) && succeeds(second));
  EXPECT_EQ(second.source(), 1);
  EXPECT_EQ(in[1], 11);
  // Messages that are there before the receive, and one from a rank that is named.
  const Work early = world[1].send(&out[1], 1, DType::Int32, 0, tagged(5));
  const Work named = world[0].receive(&in[0], 1, DType::Int32, 1, tagged(5));
  EXPECT_TRUE(succeeds(early) && succeeds(named));
  EXPECT_EQ(named.source(), 1);
  EXPECT_EQ(early.source(), -1);
}

TEST(ReceiveFromAnyRank, TakesMessagesBeforeReceivesThatCameLater) {
  World world = make_world(2);
  std::vector<int> out{1, 2, 3, 4}, in(4, -1);
  std::vector<Work> works{world[0].receive(&in[0], 1, DType::Int32, kAnyRank),
                          world[0].receive(&in[1], 1, DType::Int32, 1),
                          world[0].receive(&in[2], 1, DType::Int32, kAnyRank)};
  int other = 0, sent = 9;  // another tag does not wait
  const Work aside = world[0].receive(&other, 1, DType::Int32, 1, tagged(1));
  EXPECT_TRUE(succeeds(world[1].send(&sent, 1, DType::Int32, 0, tagged(1))) && succeeds(aside));
  EXPECT_EQ(other, 9);
  for (const Work& work : works) EXPECT_FALSE(work.done());
  works.push_back(world[0].receive(&in[3], 1, DType::Int32, 1));
  for (int& value : out) works.push_back(world[1].send(&value, 1, DType::Int32, 0));
  for (const Work& work : works) EXPECT_TRUE(succeeds(work));
  EXPECT_EQ(in, out);
}

TEST(ReceiveFromAnyRank, LosesNothingOfMany) {
  constexpr int kMessages = 500, kRanks = 4;
  World world = make_world(kRanks);
  each_rank(kRanks, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    std::vector<int> out(kMessages), in(kMessages * (kRanks - 1), -1);
    std::vector<Work> sent, received;
    for (int i = 0; i < kMessages; ++i) {
      out[static_cast<std::size_t>(i)] = i;
      for (int d = 1; d < kRanks; ++d) {
        sent.push_back(
            c.send(&out[static_cast<std::size_t>(i)], 1, DType::Int32, (rank + d) % kRanks));
        received.push_back(c.receive(&in[received.size()], 1, DType::Int32, kAnyRank));
      }
    }
    std::vector<int> next(kRanks, 0);
    for (std::size_t i = 0; i < received.size(); ++i) {
      ASSERT_TRUE(succeeds(received[i]));
      EXPECT_EQ(in[i], next[static_cast<std::size_t>(received[i].source())]++);  // in their order
    }
    for (const Work& work : sent) ASSERT_TRUE(succeeds(work));
    for (int peer = 0; peer < kRanks; ++peer)
      EXPECT_EQ(next[static_cast<std::size_t>(peer)], peer == rank ? 0 : kMessages);
  });
}

TEST(ReceiveFromAnyRank, EndsWithItsDeadlineAndWithTheCommunicator) {
  World world = make_world(2);
  int value = 0;
  const Work aborted = world[0].receive(&value, 1, DType::Int32, kAnyRank);
  const Work behind = world[0].receive(&value, 1, DType::Int32, 1);
  world[0].abort("enough");
  EXPECT_EQ(outcome(aborted).code(), Code::Aborted);
  EXPECT_EQ(outcome(behind).code(), Code::Aborted);
  EXPECT_EQ(outcome(world[0].receive(&value, 1, DType::Int32, kAnyRank)).code(), Code::Aborted);

  World other = make_world(2);
  CallOptions options;
  options.timeout = std::chrono::milliseconds(50);
  const Status late = outcome(other[0].receive(&value, 1, DType::Int32, kAnyRank, options));
  EXPECT_EQ(late.code(), Code::Timeout);
  EXPECT_NE(late.message().find("any rank"), std::string::npos) << late.message();
}

TEST(ReceiveFromAnyRank, DifferentCountsAreAMismatch) {
  for (const bool early : {false, true}) {
    World world = make_world(2);
    int out[2] = {1, 2}, in = 7;
    Work sent, received;
    if (early) received = world[0].receive(&in, 1, DType::Int32, kAnyRank);
    sent = world[1].send(out, 2, DType::Int32, 0);
    if (!early) received = world[0].receive(&in, 1, DType::Int32, kAnyRank);
    EXPECT_EQ(outcome(received).code(), Code::Mismatch);
    EXPECT_EQ(outcome(sent).code(), Code::Mismatch);
    EXPECT_EQ(in, 7);
  }
}

TEST(SendReceive, ASendDoesNotEndBeforeItsReceiveHasBegun) {
  World world = make_world(2);
  int out = 7, in = 0;
  const Work sent = world[0].send(&out, 1, DType::Int32, 1);
  // Everything that rank 0 will ever say about it has been said when a barrier is over.
  const Work barriers[] = {world[0].barrier(), world[1].barrier()};
  for (const Work& work : barriers) EXPECT_TRUE(succeeds(work));
  EXPECT_FALSE(sent.done());
  EXPECT_TRUE(succeeds(world[1].receive(&in, 1, DType::Int32, 0)));
  EXPECT_TRUE(succeeds(sent));
  EXPECT_EQ(in, 7);
}

}  // namespace
}  // namespace tersum::test
