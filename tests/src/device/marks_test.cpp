// StreamMark and notify(): how the host learns how far a stream has come.
#include "src/device/streams/stream_mark.hpp"

#include <gtest/gtest.h>

#include <chrono>
#include <future>
#include <thread>
#include <vector>

#include "cuda/core/error.hpp"
#include "src/device/streams/stream_gate.hpp"

namespace tersum::test {
namespace {

using runtime::StreamGate;
using runtime::StreamMark;

TEST(StreamMarks, KeepTheirMeaningWhenWordsAreUsedAgain) {
  if (!gpu::has_device()) GTEST_SKIP() << "no GPU here";
  StreamMark::prepare();
  const gpu::Stream held, busy;
  StreamGate gate;
  const StreamMark early(0, busy);
  const auto ticket = gate.take();
  gate.hold(held, ticket);
  const StreamMark late(0, held);
  for (int i = 0; i < 200'000; ++i) (void)StreamMark(0, busy);  // each word three times
  const StreamMark last(0, busy);
  busy.synchronize();
  EXPECT_TRUE(early.look());
  EXPECT_TRUE(last.look());
  EXPECT_FALSE(late.look());
  gate.open(ticket);
  held.synchronize();
  EXPECT_TRUE(late.look().value().is_ok());
}

TEST(StreamMarks, AreToldToListenersWhenTheStreamIsThere) {
  if (!gpu::has_device()) GTEST_SKIP() << "no GPU here";
  struct Listener final : runtime::StreamListener {
    void on_reached(const Status& status) noexcept override { told.set_value(status); }
    std::promise<Status> told;
  };
  static Listener before, behind;  // they outlive the thread that tells them
  StreamMark::prepare();
  const gpu::Stream stream;
  StreamGate gate;
  const auto ticket = gate.take();
  runtime::notify(stream, before);
  gate.hold(stream, ticket);
  runtime::notify(stream, behind);
  EXPECT_TRUE(before.told.get_future().get().is_ok());
  auto later = behind.told.get_future();
  EXPECT_EQ(later.wait_for(std::chrono::milliseconds(50)), std::future_status::timeout);
  gate.open(ticket);
  EXPECT_TRUE(later.get().is_ok());
}

}  // namespace
}  // namespace tersum::test
