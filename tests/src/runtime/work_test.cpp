// Work: waiting, callbacks, and handles that outlive what they came from.
#include <gtest/gtest.h>
#include <pthread.h>

#include <atomic>
#include <future>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "src/support.hpp"

namespace tersum::test {
namespace {

Work start(Communicator& c, float& value) {
  return c.all_reduce(&value, &value, 1, DType::Float32);
}

TEST(Work, AnEmptyHandleRefusesEverything) {
  const Work work;
  EXPECT_FALSE(work.valid());
  EXPECT_EQ(thrown_by([&] { (void)work.done(); }).code(), Code::InvalidState);
  EXPECT_EQ(thrown_by([&] { work.wait(); }).code(), Code::InvalidState);
  EXPECT_EQ(thrown_by([&] { (void)work.wait(std::chrono::seconds(0)); }).code(),
            Code::InvalidState);
  EXPECT_EQ(thrown_by([&] { (void)work.status(); }).code(), Code::InvalidState);
  EXPECT_EQ(thrown_by([&] { (void)work.stage(); }).code(), Code::InvalidState);
  EXPECT_EQ(thrown_by([&] { work.on_complete([](const Status&) {}); }).code(), Code::InvalidState);
}

TEST(Work, RefusesAnEmptyCallbackAtTheCall) {
  World world = make_world(2);
  float values[2] = {1, 2};
  const Work work = start(world[0], values[0]);
  const std::function<void(const Status&)> empty;
  EXPECT_EQ(thrown_by([&] { work.on_complete(nullptr); }).code(), Code::InvalidArgument);
  EXPECT_TRUE(succeeds(start(world[1], values[1])));
  EXPECT_TRUE(succeeds(work));
  EXPECT_EQ(thrown_by([&] { work.on_complete(empty); }).code(), Code::InvalidArgument);
}

TEST(Work, IsPendingUntilTheLastRankHasCome) {
  World world = make_world(2);
  float values[2] = {1, 2};
  const Work work = start(world[0], values[0]);
  EXPECT_TRUE(work.valid());
  EXPECT_FALSE(work.done());
  EXPECT_FALSE(work.wait(std::chrono::milliseconds(1)));
  EXPECT_FALSE(work.wait(std::chrono::nanoseconds(0)));
  EXPECT_FALSE(work.wait(std::chrono::nanoseconds(-1)));
  EXPECT_TRUE(work.status().is_ok());
  EXPECT_NE(work.stage(), Stage::Done);
  EXPECT_TRUE(succeeds(start(world[1], values[1])));
  work.wait();
  EXPECT_TRUE(work.done());
  EXPECT_EQ(work.stage(), Stage::Done);
  EXPECT_TRUE(work.wait(std::chrono::nanoseconds(0)));
  EXPECT_EQ(values[0], 3);
}

TEST(Work, WaitsForeverIfAskedTo) {
  World world = make_world(2);
  float values[2] = {1, 2};
  const Work work = start(world[0], values[0]);
  std::thread waiter([&] { EXPECT_TRUE(work.wait(std::chrono::nanoseconds::max())); });
  EXPECT_TRUE(succeeds(start(world[1], values[1])));
  waiter.join();
}

TEST(Work, ThrowsItsErrorFromEveryWait) {
  World world = make_world(2);
  float value = 1;
  const Work work = start(world[0], value);
  const Work copy = work;
  world[0].abort("stop");
  for (int i = 0; i < 2; ++i) EXPECT_EQ(thrown_by([&] { work.wait(); }).message(), "stop");
  EXPECT_EQ(thrown_by([&] { (void)copy.wait(kHang); }).message(), "stop");
  EXPECT_EQ(work.stage(), Stage::Failed);
  EXPECT_TRUE(work.done());
  EXPECT_EQ(work.status().origin(), "rank 0");  // where it began
}

TEST(Work, OutlivesItsCommunicator) {
  std::vector<Work> works;
  float values[2] = {1, 2};
  {
    World world = make_world(2);
    for (std::size_t r = 0; r < 2; ++r) works.push_back(start(world[r], values[r]));
    for (const Work& work : works) work.wait();
  }
  for (const Work& work : works) {
    EXPECT_TRUE(work.done());
    EXPECT_TRUE(work.status().is_ok());
    int called = 0;
    work.on_complete([&](const Status&) { ++called; });
    EXPECT_EQ(called, 1);
  }
}

TEST(WorkCallbacks, RunOnceWithTheOutcome) {
  World world = make_world(2);
  float values[2] = {1, 2};
  std::atomic<int> calls{0};
  std::promise<Status> first;
  const Work work = start(world[0], values[0]);
  for (int i = 0; i < 3; ++i) work.on_complete([&](const Status&) { ++calls; });
  work.on_complete([&](const Status& status) { first.set_value(status); });
  EXPECT_EQ(calls, 0);
  EXPECT_TRUE(succeeds(start(world[1], values[1])));
  auto future = first.get_future();
  ASSERT_EQ(future.wait_for(kHang), std::future_status::ready);
  EXPECT_TRUE(future.get().is_ok());
  EXPECT_EQ(calls, 3);
  work.on_complete([&](const Status&) { ++calls; });  // late: at once
  EXPECT_EQ(calls, 4);
}

TEST(WorkCallbacks, GetTheErrorOfAFailure) {
  World world = make_world(2);
  float value = 1;
  std::promise<Status> outcome_of;
  const Work work = start(world[0], value);
  work.on_complete([&](const Status& status) { outcome_of.set_value(status); });
  world[0].abort("stop");
  auto future = outcome_of.get_future();
  ASSERT_EQ(future.wait_for(kHang), std::future_status::ready);
  EXPECT_EQ(future.get().code(), Code::Aborted);
}

TEST(WorkCallbacks, FromManyThreadsAreNeverLost) {
  for (int turn = 0; turn < 50; ++turn) {
    World world = make_world(2);
    float values[2] = {1, 2};
    std::atomic<int> calls{0};
    const Work work = start(world[0], values[0]);
    std::vector<std::thread> threads;
    for (int t = 0; t < 3; ++t)
      threads.emplace_back([&] {
        for (int i = 0; i < 20; ++i) work.on_complete([&](const Status&) { ++calls; });
      });
    EXPECT_TRUE(succeeds(start(world[1], values[1])));
    for (auto& thread : threads) thread.join();
    work.wait();
    world.clear();  // joins the engine, which runs what was registered in time
    EXPECT_EQ(calls, 60);
  }
}

TEST(WorkCallbacks, MayDropTheLastHandle) {
  World world = make_world(2);
  float values[2] = {1, 2};
  std::promise<void> called;
  {
    auto holder = std::make_shared<Work>(start(world[0], values[0]));
    holder->on_complete([&called, holder](const Status&) {
      *holder = Work();
      called.set_value();
    });
  }
  EXPECT_TRUE(succeeds(start(world[1], values[1])));
  EXPECT_EQ(called.get_future().wait_for(kHang), std::future_status::ready);
  // The same when it has ended already: the callback runs in this thread.
  auto late = std::make_shared<Work>(start(world[0], values[0]));
  EXPECT_TRUE(succeeds(start(world[1], values[1])));
  late->wait();
  bool ran = false;
  late->on_complete([&ran, late](const Status&) {
    *late = Work();
    ran = true;
  });
  EXPECT_TRUE(ran);
  EXPECT_FALSE(late->valid());
}

TEST(WorkCallbacks, MayStartTheNextCall) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    float first = 1, second = 10;
    std::promise<Work> next;
    start(c, first).on_complete([&](const Status&) { next.set_value(start(c, second)); });
    auto future = next.get_future();
    ASSERT_EQ(future.wait_for(kHang), std::future_status::ready);
    EXPECT_TRUE(succeeds(future.get()));
    EXPECT_EQ(second, 20);
  });
}

TEST(WorkCallbacks, MayAbortTheCommunicator) {
  World world = make_world(2);
  float values[3] = {1, 2, 3};
  Communicator& c = world[0];
  std::promise<void> aborted;
  const Work first = start(c, values[0]);
  first.on_complete([&](const Status&) {
    c.abort("from a callback");
    aborted.set_value();
  });
  const Work second = start(c, values[1]);
  EXPECT_TRUE(succeeds(start(world[1], values[2])));
  ASSERT_EQ(aborted.get_future().wait_for(kHang), std::future_status::ready);
  EXPECT_EQ(outcome(second).message(), "from a callback");
}

TEST(WorkCallbacks, OfThenMayBlockAndWaitForEachOther) {
  constexpr int kDeep = 12;  // callbacks that wait at the same time
  World world = make_world(2);
  std::atomic<int> ended{0};
  each_rank(2, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    std::vector<float> values(kDeep, 1);
    std::function<void(std::size_t)> sum = [&](std::size_t depth) {
      std::promise<void> inner;
      start(c, values[depth]).then([&](const Status& status) {
        EXPECT_TRUE(status.is_ok());
        if (depth + 1 < kDeep) sum(depth + 1);
        c.barrier().wait();
        ++ended;
        inner.set_value();
      });
      EXPECT_EQ(inner.get_future().wait_for(kHang), std::future_status::ready);
    };
    sum(0);
    EXPECT_EQ(values, std::vector<float>(kDeep, 2));
  });
  EXPECT_EQ(ended, 2 * kDeep);
  EXPECT_TRUE(finish_callbacks(kHang));
}

TEST(WorkCallbacks, OfThenShareAFewThreads) {
  constexpr std::size_t kCallbacks = 2000;
  World world = make_world(1);
  const Work ended = world[0].barrier();
  ended.wait();
  std::promise<void> all_given;
  const std::shared_future<void> go = all_given.get_future().share();
  std::vector<std::thread::id> threads(kCallbacks);
  for (std::thread::id& thread : threads) {
    ended.then([&thread, go](const Status&) {
      go.wait();
      thread = std::this_thread::get_id();
    });
  }
  all_given.set_value();
  ASSERT_TRUE(finish_callbacks(kHang));
  const std::set<std::thread::id> used(threads.begin(), threads.end());
  EXPECT_FALSE(used.contains({}));
  EXPECT_LT(used.size(), kCallbacks / 10);
}

TEST(WorkCallbacks, OfThenRunWhenNoFurtherThreadCanStart) {
  World world = make_world(1);
  const Work ended = world[0].barrier();
  ended.wait();
  ended.then([](const Status&) {});
  ASSERT_TRUE(finish_callbacks(kHang));
  pthread_attr_t usual, impossible;
  pthread_getattr_default_np(&usual);
  pthread_attr_init(&impossible);
  pthread_attr_setstacksize(&impossible, std::size_t{1} << 60);
  ASSERT_EQ(pthread_setattr_default_np(&impossible), 0);
  std::promise<void> all_given;
  const std::shared_future<void> go = all_given.get_future().share();
  std::atomic<int> called{0};
  for (int i = 0; i < 300; ++i) {
    ended.then([&called, go](const Status&) {
      go.wait();
      ++called;
    });
  }
  all_given.set_value();
  EXPECT_TRUE(finish_callbacks(kHang));
  pthread_setattr_default_np(&usual);
  pthread_attr_destroy(&usual);
  pthread_attr_destroy(&impossible);
  EXPECT_EQ(called, 300);
}

TEST(WorkCallbacks, OfThenCanBeWaitedFor) {
  World world = make_world(2);
  float values[2] = {1, 2};
  std::promise<void> go_on;
  std::atomic<bool> ended{false};
  const Work work = start(world[0], values[0]);
  EXPECT_TRUE(succeeds(start(world[1], values[1])) && succeeds(work));
  work.then([&](const Status&) {
    go_on.get_future().wait();
    ended = true;
  });
  EXPECT_FALSE(finish_callbacks(std::chrono::milliseconds(20)));
  go_on.set_value();
  EXPECT_TRUE(finish_callbacks(kHang));
  EXPECT_TRUE(ended);
}

TEST(WorkCallbacks, OfThenAreWaitedForAsSoonAsTheWorkHasEnded) {
  World world = make_world(2);
  float values[2] = {1, 2};
  std::promise<void> go_on;
  std::atomic<bool> ended{false};
  const Work work = start(world[0], values[0]);
  work.on_complete([held = go_on.get_future().share()](const Status&) { held.wait(); });
  work.then([&](const Status&) { ended = true; });
  const Work other = start(world[1], values[1]);
  EXPECT_TRUE(succeeds(work));
  EXPECT_FALSE(finish_callbacks(std::chrono::milliseconds(20)));
  go_on.set_value();
  EXPECT_TRUE(finish_callbacks(kHang));
  EXPECT_TRUE(ended);
  EXPECT_TRUE(succeeds(other));
}

/// So that the engines are lent out to those who wait.
void make_small_calls(World& world, int count = 50) {
  each_rank(static_cast<int>(world.size()), [&](int rank) {
    float value = 1;
    for (int i = 0; i < count; ++i) start(world[static_cast<std::size_t>(rank)], value).wait();
  });
}

TEST(WorkGuests, SmallCallsGoOnWhenNobodyWaits) {
  World world = make_world(2);
  for (int round = 0; round < 20; ++round) {
    make_small_calls(world);
    float values[2] = {1, 2};
    const Work works[2] = {start(world[0], values[0]), start(world[1], values[1])};
    const auto until = std::chrono::steady_clock::now() + kHang;
    while (!works[0].done() || !works[1].done()) {
      ASSERT_LT(std::chrono::steady_clock::now(), until);
      std::this_thread::yield();
    }
    EXPECT_EQ(values[0], 3);
    EXPECT_EQ(values[1], 3);
  }
}

TEST(WorkGuests, CallbacksStayOffThreadsThatWait) {
  World world = make_world(2);
  make_small_calls(world);
  std::atomic<int> called{0}, in_waiting_thread{0};
  constexpr int kCalls = 300;
  each_rank(2, [&](int rank) {
    Communicator& c = world[static_cast<std::size_t>(rank)];
    for (int i = 0; i < kCalls; ++i) {
      float value = 1;
      const Work work = start(c, value);
      const auto waiting = std::this_thread::get_id();
      std::thread other([&, work] {
        work.on_complete([&, waiting](const Status&) {
          in_waiting_thread += std::this_thread::get_id() == waiting;
          ++called;
        });
      });
      work.wait();
      other.join();
    }
  });
  const auto until = std::chrono::steady_clock::now() + kHang;
  while (called < 2 * kCalls && std::chrono::steady_clock::now() < until) std::this_thread::yield();
  EXPECT_EQ(called, 2 * kCalls);
  EXPECT_EQ(in_waiting_thread, 0);
}

TEST(WorkGuests, CallbacksMayLetGoOfTheLastHandle) {
  constexpr std::size_t kCalls = 200;
  std::vector<float> values(2 * kCalls, 1);
  std::atomic<std::size_t> called{0};
  World world = make_world(2);
  make_small_calls(world);
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    for (std::size_t i = 0; i < kCalls; ++i) {
      const auto* const handle = new Work(start(world[r], values[r * kCalls + i]));
      if (i % 2 == 0) handle->wait();
      handle->on_complete([&called, handle](const Status&) {
        delete handle;
        // Whoever still looked at the work would see this.
        std::vector<std::string> zeros;
        for (std::size_t bytes = 32; bytes <= 512; bytes += 16) zeros.emplace_back(bytes, '\0');
        ++called;
      });
    }
  });
  const auto until = std::chrono::steady_clock::now() + kHang;
  while (called < 2 * kCalls && std::chrono::steady_clock::now() < until) std::this_thread::yield();
  EXPECT_EQ(called, 2 * kCalls);
}

TEST(WorkGuests, CallbacksMayLookAtOtherWorks) {
  World world = make_world(2);
  for (int round = 0; round < 20; ++round) {
    make_small_calls(world);
    float values[4] = {1, 1, 1, 1};
    const Work first = start(world[0], values[0]), next = start(world[0], values[1]);
    std::promise<bool> ended;
    first.on_complete([&](const Status&) { ended.set_value(next.wait(std::chrono::seconds(0))); });
    EXPECT_TRUE(succeeds(start(world[1], values[2])));
    auto future = ended.get_future();
    ASSERT_EQ(future.wait_for(kHang), std::future_status::ready);
    EXPECT_FALSE(future.get());  // rank 1 has not come to it
    EXPECT_TRUE(succeeds(start(world[1], values[3])));
    EXPECT_TRUE(succeeds(next));
  }
}

TEST(WorkGuests, WorksOutliveTheCommunicatorInWhichTheyWait) {
  for (int round = 0; round < 20; ++round) {
    World world = make_world(2);
    make_small_calls(world);
    float value = 1;
    const Work work = start(world[0], value);
    std::thread waiting([&] { EXPECT_EQ(thrown_by([&] { work.wait(); }).code(), Code::Aborted); });
    world[0] = Communicator();
    waiting.join();
  }
}

TEST(WorkCallbacks, AreToldThatTheyMustNotBlock) {
  World world = make_world(2);
  std::vector<std::unique_ptr<GradientExchange>> exchanges(2);
  std::vector<Gradient> gradients(1);
  gradients[0].key = "a";
  gradients[0].count = 1;
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    exchanges[r] = std::make_unique<GradientExchange>(world[r], gradients);
  });
  float values[4] = {1, 2, 3, 4};
  Communicator& c = world[0];
  GradientExchange& exchange = *exchanges[0];
  exchange.submit("a", &values[3]);
  const Work first = start(c, values[0]), second = start(c, values[1]);
  std::vector<std::function<void()>> calls{
      [&] { second.wait(); },
      [&] { (void)second.wait(std::chrono::hours(1)); },
      [&] { exchange.wait("a"); },
      [&] { exchange.wait_all(); },
      [&] { exchange.commit(); },
      [&] { exchange.rollback(); },
      [&] { (void)c.split(0); },
      [&] { (void)Communicator::connect(quiet()); },
      [&] { GradientExchange another(c, gradients); },
  };
  std::vector<Status> refusals;
  std::promise<void> called;
  first.on_complete([&](const Status&) {
    first.wait();  // has ended
    EXPECT_FALSE(second.wait(std::chrono::nanoseconds(0)));
    for (const auto& call : calls) refusals.push_back(thrown_by(call));
    called.set_value();
  });
  EXPECT_TRUE(succeeds(start(world[1], values[2])));
  ASSERT_EQ(called.get_future().wait_for(kHang), std::future_status::ready);
  for (std::size_t i = 0; i < calls.size(); ++i) {
    EXPECT_EQ(refusals[i].code(), Code::InvalidState) << i;
    EXPECT_NE(refusals[i].message().find("let another thread wait"), std::string::npos)
        << i << ": " << refusals[i].to_string();
  }
  EXPECT_TRUE(succeeds(start(world[1], values[2])));
  EXPECT_TRUE(succeeds(second));
}

}  // namespace
}  // namespace tersum::test
