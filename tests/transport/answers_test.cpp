// Once a request has ended, the peer's request needs nothing more of this rank. Its engine may then
// block, as in a call of CUDA that waits for the peer.
#include <algorithm>
#include <deque>

#include "transport/support.hpp"

namespace tersum::transport::testing {
namespace {

/// Lets only one rank progress, until `done()`. Returns false if that takes absurdly long.
bool progresses_alone(Transport& rank, const std::function<bool()>& done) {
  const auto until = std::chrono::steady_clock::now() + kHang / 10;
  while (!done() && std::chrono::steady_clock::now() < until) rank.progress();
  return done();
}

std::vector<Factory> factories_named(const std::vector<std::string>& names) {
  std::vector<Factory> found = all_factories();
  std::erase_if(
      found, [&](const Factory& factory) { return std::ranges::count(names, factory.name) == 0; });
  return found;
}

/// Rank 1 has asked for a large message of rank 0. Its answer will queue behind its own messages.
class QueuedAnswer : public ::testing::TestWithParam<Factory> {
 protected:
  void SetUp() override {
    for (int i = 0; i < 16; ++i) expect_delivery(job_);  // Windows and pieces grow.
    job_.listener(0).verdict = [](int, const Envelope&) { return Listener::Verdict::Drop; };
    job_[0].post_send(1, envelope(2), view(sent_), send_);
    ASSERT_TRUE(job_.pump([&] { return job_.listener(1).arrivals.size() > 16; }));
    job_[1].post_receive(0, envelope(2).key, room(got_), receive_);
    for (TestRequest& request : others_) job_[1].post_send(0, envelope(3), view(small_), request);
  }

  /// Returns when the bytes have arrived, and rank 0 has read little of what rank 1 has queued.
  void await_bytes() {
    ASSERT_TRUE(job_.pump([&] { return same(got_, sent_); }));
    for (int i = 0; i < 100; ++i) job_[1].progress();
  }

  const std::vector<std::byte> sent_ = pattern(384 << 10, 1), small_ = pattern(16 << 10, 2);
  std::vector<std::byte> got_ = std::vector<std::byte>(sent_.size());
  TestRequest send_, receive_;
  std::deque<TestRequest> others_ = std::deque<TestRequest>(3000);
  Job job_{GetParam(), 2};
};

class AnswerOfAnyTransport : public QueuedAnswer {};
INSTANTIATE_TEST_SUITE_P(All, AnswerOfAnyTransport,
                         ::testing::ValuesIn(factories_named({"sockets", "flows", "ucx_shm"})),
                         factory_name);

TEST_P(AnswerOfAnyTransport, IsWrittenBeforeItsReceiveEnds) {
  ASSERT_TRUE(job_.pump([&] { return receive_.done(); }));
  EXPECT_TRUE(receive_.status.is_ok() && receive_.bytes == sent_.size() && same(got_, sent_));
  EXPECT_TRUE(progresses_alone(job_[0], [&] { return send_.done(); }));
  EXPECT_TRUE(send_.status.is_ok());
}

class AnswerOverSockets : public QueuedAnswer {};
INSTANTIATE_TEST_SUITE_P(All, AnswerOverSockets,
                         ::testing::ValuesIn(factories_named({"sockets", "flows"})), factory_name);

TEST_P(AnswerOverSockets, HoldsNoCancelledReceiveBack) {
  await_bytes();
  job_[1].cancel(receive_);
  EXPECT_TRUE(progresses_alone(job_[1], [&] { return receive_.done(); }));
  ASSERT_TRUE(job_.pump([&] { return send_.done(); }));
  EXPECT_TRUE(send_.status.is_ok());
  EXPECT_EQ(receive_.calls, 1);
}

TEST_P(AnswerOverSockets, IsNotAwaitedIfThePeerIsGone) {
  await_bytes();
  job_.destroy(0);
  EXPECT_TRUE(progresses_alone(job_[1], [&] { return receive_.done() && others_.back().done(); }));
  EXPECT_EQ(receive_.calls, 1);
}

TEST_P(AnswerOverSockets, IsNotAwaitedIfThePeerIsGivenUp) {
  await_bytes();
  job_[1].disconnect(0, {Code::PeerLost, "it hangs"});
  job_[1].progress();
  EXPECT_EQ(receive_.calls, 1);
}

TEST(EncryptedSends, EndOnlyWhenAllTheirBytesAreInTheSocket) {
  const std::vector<std::byte> bytes = pattern(20 << 10, 1);
  std::deque<TestRequest> sends;
  Job job(factories_named({"encrypted"}).front(), 2);
  expect_delivery(job);
  do {  // until the socket is full
    job[0].post_send(1, envelope(2), view(bytes), sends.emplace_back());
    for (int i = 0; i < 10; ++i) job[0].progress();
  } while (sends.back().done());
  // The first delivery stands in for the last send, which has not ended.
  EXPECT_TRUE(
      progresses_alone(job[1], [&] { return job.listener(1).arrivals.size() >= sends.size(); }));
  job[0].cancel(sends.back());
  ASSERT_TRUE(job.pump([&] { return sends.back().done(); }));
  expect_delivery(job);
}

}  // namespace
}  // namespace tersum::transport::testing
