// Jobs of real processes: ranks that leave while others go on, and very many calls at once. Ranks
// are this program again, started with the variables of a launcher and one test to run.
#include <gtest/gtest.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <future>
#include <string>
#include <thread>
#include <vector>

#include "src/device_job.hpp"
#include "src/support.hpp"

namespace tersum::test {
namespace {

void check_sum(Communicator& c) {
  float value = static_cast<float>(c.rank() + 1);
  EXPECT_TRUE(succeeds(c.all_reduce(&value, &value, 1, DType::Float32)));
  EXPECT_EQ(value, static_cast<float>(c.size() * (c.size() + 1) / 2));
}

/// Returns when the test has seen the end of that process.
void wait_for_end(int pid) {
  while (::kill(pid, 0) == 0 || errno != ESRCH)
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
}

/// Ranks 0 and 1 leave, and their processes end. The others go on, and end well in the role
/// "ended"; else the last one dies or stops. "orphaned": those that leave are killed before they
/// have ended.
void go_on(Communicator& world, const std::string& what) {
  const int pid = ::getpid();
  std::vector<int> pids(static_cast<std::size_t>(world.size()));
  ASSERT_TRUE(succeeds(world.all_gather(&pid, pids.data(), 1, DType::Int32)));
  Communicator group = world.split(world.rank() < 2 ? 0 : 1);
  if (world.rank() < 2) return;
  check_sum(group);
  if (what != "orphaned") {
    wait_for_end(pids[0]);
    wait_for_end(pids[1]);
  }
  for (int i = 0; i < 100; ++i) check_sum(group);

  // What needs those that have left fails, and nothing else.
  float value = 1;
  const Status status = outcome(world.all_reduce(&value, &value, 1, DType::Float32));
  EXPECT_EQ(status.code(), Code::PeerLost) << status.to_string();
  EXPECT_TRUE(status.message() == "rank 0 has left the job" ||
              status.message() == "rank 1 has left the job")
      << status.to_string();
  if (what == "orphaned") {
    ::kill(pids[0], SIGKILL);
    ::kill(pids[1], SIGKILL);
    wait_for_end(pids[0]);
    wait_for_end(pids[1]);
  }
  for (int i = 0; i < 100; ++i) check_sum(group);

  if (what == "ended" || what == "orphaned") return;
  const int last = world.size() - 1;
  if (world.rank() == last) ::raise(what == "killed" ? SIGKILL : SIGSTOP);
  const auto begin = std::chrono::steady_clock::now();
  const Status lost = outcome(group.all_reduce(&value, &value, 1, DType::Float32));
  const std::chrono::duration<double, std::milli> taken = std::chrono::steady_clock::now() - begin;
  std::printf("\"%s\" after %.0f ms\n", lost.message().c_str(), taken.count());
  EXPECT_EQ(lost.code(), Code::PeerLost) << lost.to_string();
  EXPECT_EQ(lost.rank(), last) << lost.to_string();
  if (what == "stopped") {
    EXPECT_NE(lost.message().find("hangs"), std::string::npos) << lost.to_string();
  }
}

/// Both are more than there is room for (CallRoom::kMost).
constexpr int kManyCalls = kSanitized ? 40'000 : 200'000;

/// Many more all-reduces than there is room for.
void reduce_much(Communicator& c) {
  constexpr int kCalls = kManyCalls;
  std::vector<float> values(kCalls, 1.0f);
  std::vector<Work> works;
  for (float& value : values) works.push_back(c.all_reduce(&value, &value, 1, DType::Float32));
  for (const Work& work : works) ASSERT_TRUE(succeeds(work));
  EXPECT_EQ(values, std::vector<float>(kCalls, static_cast<float>(c.size())));
}

/// All receives first, on both sides.
void receive_much(Communicator& c) {
  constexpr int kCalls = kManyCalls / 2;
  std::vector<int> into(kCalls), from(kCalls);
  std::vector<Work> works;
  for (int i = 0; i < kCalls; ++i) from[static_cast<std::size_t>(i)] = i;
  for (int& value : into) works.push_back(c.receive(&value, 1, DType::Int32, 1 - c.rank()));
  for (int& value : from) works.push_back(c.send(&value, 1, DType::Int32, 1 - c.rank()));
  for (const Work& work : works) ASSERT_TRUE(succeeds(work));
  EXPECT_EQ(into, from);
}

/// Rank 1 ends; rank 2 hears of it in a group of theirs, and ends, too. Rank 0, which waits for
/// rank 2, hears of the first.
void follow(Communicator& world) {
  Communicator group = world.split(world.rank() == 0 ? 0 : 1);
  float value = 1;
  const Work sent = world.rank() == 0 ? world.send(&value, 1, DType::Float32, 2) : Work();
  const Work reduced =
      world.rank() == 2 ? group.all_reduce(&value, &value, 1, DType::Float32) : Work();
  check_sum(world);  // so ranks 1 and 2 know of these
  if (world.rank() == 1) std::exit(0);
  const Status status =
      outcome(world.rank() == 2 ? reduced : world.receive(&value, 1, DType::Float32, 2));
  EXPECT_EQ(status.rank(), 1) << status.to_string();
  if (world.rank() == 0) (void)outcome(sent);
}

/// Large tensors are read in the other rank's memory if the system allows that, which is tried here
/// without Tersum's help.
void read_memory(Communicator& world) {
  ::prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
  const std::int64_t secret = 1000 + world.rank();
  const std::int64_t mine[2] = {::getpid(), reinterpret_cast<std::int64_t>(&secret)};
  std::int64_t places[4];
  ASSERT_TRUE(succeeds(world.all_gather(mine, places, 2, DType::Int64)));
  const int other = 1 - world.rank();
  std::int64_t value = 0;
  const iovec to{&value, sizeof(value)},
      from{reinterpret_cast<void*>(places[2 * other + 1]), sizeof(value)};
  const auto pid = static_cast<pid_t>(places[2 * other]);
  const bool allowed = ::process_vm_readv(pid, &to, 1, &from, 1, 0) == sizeof(value);
  ASSERT_TRUE(succeeds(world.barrier()));
  if (!allowed) GTEST_SKIP() << "this system lets no process read another one's memory";
  EXPECT_EQ(value, 1000 + other);

  std::vector<float> values(1 << 20, 1.0f);
  ASSERT_TRUE(
      succeeds(world.all_reduce(values.data(), values.data(), values.size(), DType::Float32)));
  EXPECT_EQ(values, std::vector<float>(values.size(), 2.0f));
  std::promise<std::string> route;
  auto& engine = world.state()->session->engine();
  engine.submit(runtime::make_command([&] { route.set_value(engine.transport().route(other)); }));
  const std::string way = route.get_future().get();
  EXPECT_NE(way.find("process_vm_readv"), std::string::npos) << way;
  EXPECT_TRUE(succeeds(world.barrier()));  // there is no way to a rank that has left
}

/// Sums in place, whose pieces are written straight into shared memory. Rank 1 aborts ever later.
template <class T>
void abort_sums(Communicator& world, DType dtype) {
  constexpr int kTurns = 12;
  std::vector<T> own((3 << 19) + 17), sum(own.size());
  for (std::size_t i = 0; i < own.size(); ++i) {
    own[i] = static_cast<T>(i + static_cast<std::size_t>(world.rank()));
    sum[i] = static_cast<T>(3 * i + 3);
  }
  for (int turn = 0; turn <= kTurns; ++turn) {
    Communicator group = world.split(0);
    std::vector<T> values = own;
    ASSERT_TRUE(succeeds(world.barrier()));
    const Work work = group.all_reduce(values.data(), values.data(), values.size(), dtype);
    if (world.rank() == 1 && turn < kTurns) {
      (void)work.wait(std::chrono::microseconds(50 * turn * turn));
      group.abort("now");
    }
    const Status status = outcome(work);
    EXPECT_TRUE(status.is_ok() || (turn < kTurns && status.code() == Code::Aborted))
        << status.to_string();
    EXPECT_TRUE(values == (status.is_ok() ? sum : own)) << "turn " << turn;
    ASSERT_TRUE(succeeds(world.barrier()));
  }
}

TEST(Rank, Runs) {
  const std::string what = role();
  if (what.empty()) GTEST_SKIP() << "a rank of the tests below";
  Communicator world = Communicator::connect();
  check_sum(world);
  if (what == "reduce") return reduce_much(world);
  if (what == "receive") return receive_much(world);
  if (what == "follow") return follow(world);
  if (what == "read") return read_memory(world);
  if (what == "abort") {
    abort_sums<float>(world, DType::Float32);
    return abort_sums<std::int32_t>(world, DType::Int32);
  }
  go_on(world, what);
}

TEST(SumsInsideAHost, ThatAreAbortedLeaveMemoryEitherWholeOrUntouched) {
  Job job("aaa", "abort", {});
  for (std::size_t rank : {0u, 1u, 2u}) EXPECT_EQ(job.status_of(rank), 0) << rank;
}

void go_on_over(const std::string& transport, const std::string& what) {
  const std::string patience = what == "orphaned" ? "60000" : "200";
  Job job("aaaaa", what,
          {"TERSUM_TRANSPORT=" + transport, "TERSUM_SHUTDOWN_TIMEOUT_MS=" + patience});
  for (std::size_t rank : {0u, 1u}) {
    const int status = job.status_of(rank);
    EXPECT_TRUE(status == 0 || (what == "orphaned" && status == -SIGKILL)) << status;
  }
  for (std::size_t rank : {2u, 3u}) EXPECT_EQ(job.status_of(rank), 0) << rank;
  if (what == "killed" || what == "stopped") return;
  EXPECT_EQ(job.status_of(4), 0);
}

TEST(Leavers, LetTheOthersGoOnAndEnd) {
  go_on_over("tcp", "ended");
}
TEST(Leavers, MayBeKilledWhileTheyLeave) {
  go_on_over("shm", "orphaned");
}
TEST(Leavers, LeaveOthersWhoNoticeADeadRankOverSharedMemory) {
  go_on_over("shm", "killed");
}
TEST(Leavers, LeaveOthersWhoNoticeADeadRankOverTcp) {
  go_on_over("tcp", "killed");
}
TEST(Leavers, LeaveOthersWhoNoticeAHungRank) {
  go_on_over("tcp", "stopped");
}

TEST(Leavers, AreNamedRatherThanThoseThatFollow) {
  Job job("aaa", "follow", {"TERSUM_TRANSPORT=tcp"});
  for (std::size_t rank : {0u, 1u, 2u}) EXPECT_EQ(job.status_of(rank), 0) << rank;
}

TEST(Processes, OfOneHostReadLargeTensorsInEachOthersMemory) {
  Job job("aa", "read");
  for (std::size_t rank : {0u, 1u}) EXPECT_EQ(job.status_of(rank), 0) << rank;
}

TEST(Processes, MayHaveVeryManyCallsInWhateverOrder) {
  for (const auto& [what, transport] : {std::pair{"reduce", "tcp"}, {"receive", "shm"}}) {
    Job job("aa", what, {std::string("TERSUM_TRANSPORT=") + transport});
    for (std::size_t rank : {0u, 1u}) EXPECT_EQ(job.status_of(rank), 0) << what << ' ' << rank;
  }
}

}  // namespace
}  // namespace tersum::test
