// Messages between GPUs, calls that come in several streams, and the memory that many groups take.
// Ranks are processes; where there are fewer GPUs than ranks they share them.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdio>
#include <deque>
#include <string>
#include <vector>

#include "harness/marks.hpp"
#include "src/device_checks.hpp"
#include "src/device_job.hpp"

namespace tersum::test {
namespace {

/// More than what is under way between two ranks at a time.
constexpr std::size_t kLarge = 9'000'001;

Message sent(Tensor& tensor, int peer) {
  return {tensor.data(), tensor.count(), DType::Float32, peer, true};
}
Message received(Tensor& tensor, int peer) {
  return {tensor.data(), tensor.count(), DType::Float32, peer, false};
}

/// Large ones between all ranks, each to itself too, in one call; on odd ranks in another order.
void exchange_at_once(Communicator& communicator, gpu::StreamView stream) {
  const int rank = communicator.rank(), ranks = communicator.size();
  Tensor mine(values_of(rank, kLarge), stream);
  std::deque<Tensor> theirs;
  std::vector<Message> messages;
  for (int peer = 0; peer < ranks; ++peer) {
    messages.push_back(sent(mine, peer));
    messages.push_back(received(theirs.emplace_back(std::vector<float>(kLarge), stream), peer));
  }
  if (rank % 2 == 1) std::ranges::reverse(messages);
  EXPECT_TRUE(succeeds(communicator.send_receive(messages, {.stream = stream})));
  for (int peer = 0; peer < ranks; ++peer)
    EXPECT_EQ(theirs[static_cast<std::size_t>(peer)].read(stream), values_of(peer, kLarge));
}

/// Everybody sends first; the receive is in another stream and so need not wait for that.
void cross(Communicator& communicator, gpu::StreamView out, gpu::StreamView in) {
  const int rank = communicator.rank(), ranks = communicator.size();
  const int next = (rank + 1) % ranks, previous = (rank + ranks - 1) % ranks;
  Tensor mine(values_of(rank, kLarge), out), theirs(std::vector<float>(kLarge), in);
  const Work there = communicator.send(mine.data(), kLarge, DType::Float32, next, {.stream = out});
  const Work here =
      communicator.receive(theirs.data(), kLarge, DType::Float32, previous, {.stream = in});
  EXPECT_EQ(theirs.read(in), values_of(previous, kLarge));
  EXPECT_TRUE(succeeds(there));
  EXPECT_TRUE(succeeds(here));
}

/// In one call many to the same rank: they keep their order, whatever their sizes.
void keep_order(Communicator& communicator, gpu::StreamView stream) {
  constexpr std::size_t kMessages = 12;
  const int rank = communicator.rank(), ranks = communicator.size();
  const int next = (rank + 1) % ranks, previous = (rank + ranks - 1) % ranks;
  std::deque<Tensor> out, in;
  std::vector<Message> messages;
  for (std::size_t i = 0; i < kMessages; ++i) {
    const std::size_t count = i % 4 == 3 ? 0 : 1 + i * 30'000;
    out.emplace_back(
        std::vector<float>(count, static_cast<float>(i) + 100.0f * static_cast<float>(rank)),
        stream);
    in.emplace_back(std::vector<float>(count), stream);
    messages.push_back(sent(out.back(), next));
    messages.push_back(received(in.back(), previous));
  }
  communicator.send_receive(messages, {.stream = stream, .stream_ordered = true});
  for (std::size_t i = 0; i < kMessages; ++i)
    EXPECT_EQ(in[i].read(stream),
              std::vector<float>(in[i].count(),
                                 static_cast<float>(i) + 100.0f * static_cast<float>(previous)));
}

/// Calls that go to one stream and then to another, with nothing between these.
void change_streams(Communicator& communicator, gpu::StreamView first, gpu::StreamView second) {
  constexpr int kCalls = 24;
  const int rank = communicator.rank();
  std::deque<Tensor> tensors;
  for (int call = 0; call < kCalls; ++call)
    tensors.emplace_back(values_of(rank, call % 5 == 0 ? 2'000'003 : 5000 + 100 * call),
                         call % 2 == 0 ? first : second);
  for (int call = 0; call < kCalls; ++call) {
    Tensor& tensor = tensors[static_cast<std::size_t>(call)];
    communicator.all_reduce(
        tensor.data(), tensor.data(), tensor.count(), DType::Float32, ReduceOp::Sum,
        {.stream = call % 2 == 0 ? first : second, .stream_ordered = call % 3 == 0});
  }
  for (int call = 0; call < kCalls; ++call) {
    Tensor& tensor = tensors[static_cast<std::size_t>(call)];
    EXPECT_EQ(tensor.read(call % 2 == 0 ? first : second),
              sum_of(communicator.size(), tensor.count()))
        << call;
  }
}

/// A mesh of groups of two, each used for more than the smallest calls.
void make_groups(Communicator& communicator, gpu::StreamView stream) {
  constexpr std::size_t kGroups = 16, kMost = std::size_t{1} << 30;
  const int rank = communicator.rank(), ranks = communicator.size();
  Tensor tensor(values_of(rank, 250'000), stream);
  const auto meet = [&] { EXPECT_TRUE(succeeds(communicator.barrier())); };
  meet();
  const std::size_t before = free_device_bytes();
  meet();
  std::vector<Communicator> groups;
  for (std::size_t i = 0; i < kGroups; ++i) {
    groups.push_back(communicator.split(0));
    EXPECT_TRUE(
        succeeds(groups.back().all_reduce(tensor.data(), tensor.data(), tensor.count(),
                                          DType::Float32, ReduceOp::Average, {.stream = stream})));
  }
  meet();
  const std::size_t taken = before - std::min(before, free_device_bytes());
  const auto sharing =
      static_cast<std::size_t>(ranks) / std::min<std::size_t>(2, gpu::devices().size());
  std::printf("%zu groups of 2 take %zu MiB on each rank\n", kGroups, (taken / sharing) >> 20);
  EXPECT_LE(taken / sharing, kMost);
  meet();
}

MARK(kLong);
TEST(DeviceMessagesRank, Runs) {
  const std::string what = role();
  if (what.empty()) GTEST_SKIP() << "a rank of the tests below";
  Communicator communicator = Communicator::connect();
  const int gpus = static_cast<int>(gpu::devices().size());
  gpu::check(cudaSetDevice(communicator.rank() % gpus), "cudaSetDevice");
  const gpu::Stream first, second;
  if (what == "groups") return make_groups(communicator, first);
  if (what == "collectives first") change_streams(communicator, first, second);
  exchange_at_once(communicator, first);
  cross(communicator, first, second);
  keep_order(communicator, second);
  change_streams(communicator, second, first);
}

/// The parameter says on which host each rank believes to be.
class DeviceMessages : public testing::TestWithParam<const char*> {
 protected:
  void SetUp() override {
    if (!gpu::has_device()) GTEST_SKIP() << "no GPU here";
  }
  static void run(const std::string& role) {
    const std::string hosts = GetParam();
    Job job(hosts, role);
    for (std::size_t rank = 0; rank < hosts.size(); ++rank) EXPECT_EQ(job.status_of(rank), 0);
  }
};

INSTANTIATE_TEST_SUITE_P(Hosts, DeviceMessages, testing::Values("aa", "ab", "abc"));

MARK_BUT(kLong, "0");
TEST_P(DeviceMessages, CanBeTheFirstCalls) {
  run("messages first");
}

MARK_BUT(kLong, "0");
TEST_P(DeviceMessages, WaitForNoCollectives) {
  run("collectives first");
}

MARK(kLong);
TEST(DeviceGroups, SixteenOfTwoRanksTakeAGibibyteAtMost) {
  if (!gpu::has_device()) GTEST_SKIP() << "no GPU here";
  Job job("aa", "groups");
  for (const std::size_t rank : {0u, 1u}) EXPECT_EQ(job.status_of(rank), 0);
}

}  // namespace
}  // namespace tersum::test
