// How a job of tersum-run ends: after a failure, a signal, or SIGKILL to tersum-run itself.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <fstream>
#include <iterator>
#include <string>
#include <vector>

#include "run_process.hpp"

namespace tersum::testing {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::Not;
using ::testing::StartsWith;

pid_t parent_of(pid_t process) {
  std::ifstream file("/proc/" + std::to_string(process) + "/stat");
  std::string id, name, state;
  pid_t parent = 0;
  file >> id >> name >> state >> parent;  // none of these names has a blank in it
  return parent;
}

/// No process of the groups that the ranks have printed as "group=<pid>" is left, zombies included.
void expect_no_group_left(const Process& run, std::size_t count) {
  const auto groups = run.numbers_after("group=");
  EXPECT_EQ(groups.size(), count);
  for (const pid_t group : groups) {
    EXPECT_EQ(::kill(-group, 0), -1) << group;
    EXPECT_EQ(errno, ESRCH);
  }
}

TEST(TersumRun, ExitsWithTheCodeOfTheFirstThatFailed) {
  // Rank 0 waits for the end of rank 2 and fails then; rank 1 would wait for ever.
  Process run(sh(3,
                 "case $TERSUM_RANK in 0) trap 'exit 9' TERM;; 2) exit 5;; esac; "
                 "while :; do sleep 0.05; done",
                 {"--timeout-kill", "50"}));
  EXPECT_EQ(run.finish(), 5);
  EXPECT_THAT(run.err(), HasSubstr("rank 2 exited with code 5"));
}

TEST(TersumRun, ExitsWith128AndTheSignalOfARankThatWasKilled) {
  Process run(sh(2, "[ $TERSUM_RANK = 1 ] && kill -9 $$; sleep 1000", {"--timeout-kill", "50"}));
  EXPECT_EQ(run.finish(), 128 + SIGKILL);
  EXPECT_THAT(run.err(), HasSubstr("rank 1 was killed by signal 9"));
}

TEST(TersumRun, SharedMemoryOfKilledRanksGoesWithTheJob) {
  if (access("/dev/shm", W_OK) != 0) GTEST_SKIP() << "no /dev/shm";
  Process run(sh(2,
                 "echo segment > $UCX_POSIX_DIR/$TERSUM_RANK; echo folder=$UCX_POSIX_DIR; "
                 "[ $TERSUM_RANK = 1 ] && kill -9 $$; sleep 1000",
                 {"--timeout-kill", "50"}));
  EXPECT_EQ(run.finish(), 128 + SIGKILL);
  const std::string folder = run.text_after("folder=");
  EXPECT_THAT(folder, StartsWith("/dev/shm/tersum-run-"));
  EXPECT_NE(access(folder.c_str(), F_OK), 0);
}

TEST(TersumRun, SharedMemoryOfAJobWhoseLauncherWasKilledGoesWithTheNext) {
  if (access("/dev/shm", W_OK) != 0) GTEST_SKIP() << "no /dev/shm";
  std::string stale = "/dev/shm/tersum-run-job-XXXXXX";  // without a lock
  ASSERT_NE(mkdtemp(stale.data()), nullptr);
  Process run(sh(1, "true"));
  EXPECT_EQ(run.finish(), 0);
  EXPECT_NE(access(stale.c_str(), F_OK), 0);
}

TEST(TersumRun, LetsTheOthersFinishWithinTheGracePeriod) {
  Process run(sh(2,
                 "[ $TERSUM_RANK = 1 ] && exit 3; "
                 "trap 'echo terminated' TERM; sleep 0.2; echo reported",
                 {"--timeout-kill", "60000"}));
  EXPECT_EQ(run.finish(), 3);
  EXPECT_THAT(run.out(), AllOf(HasSubstr("[0] reported"), Not(HasSubstr("terminated"))));
}

TEST(TersumRun, LetsASurvivorWriteItsCheckpoint) {
  // It takes longer than a rank that does nothing may.
  Process run(sh(2,
                 "[ $TERSUM_RANK = 1 ] && exit 3; "
                 "for i in $(seq 30); do sleep 0.1; echo part $i; done; echo saved"));
  EXPECT_EQ(run.finish(), 3);
  EXPECT_THAT(run.out(), HasSubstr("[0] saved"));
}

TEST(TersumRun, DoesNotWaitForRanksThatHang) {
  Process run(sh(3, "case $TERSUM_RANK in 0) exec sleep 1000;; 1) kill -STOP $$;; 2) exit 3;; esac",
                 {"--timeout-kill", "3600000"}));
  EXPECT_EQ(run.finish(), 3);
}

TEST(TersumRun, EndsRanksThatIgnoreSigtermAndTheirChildren) {
  Process run(sh(3,
                 "trap '' TERM; echo group=$$; [ $TERSUM_RANK = 1 ] && { sleep 0.3; exit 4; }; "
                 "(trap '' TERM; sleep 1000) & wait; sleep 1000",
                 {"--timeout-kill", "50"}));
  EXPECT_EQ(run.finish(), 4);
  expect_no_group_left(run, 3);
}

TEST(TersumRun, EndsWhatASuccessfulRankLeaves) {
  Process run(sh(2, "echo group=$$; sleep 1000 & setsid sleep 1000 & echo pid=$!; exit 0"));
  EXPECT_EQ(run.finish(), 0);
  expect_no_group_left(run, 2);
  for (const pid_t pid : run.numbers_after("pid=")) EXPECT_NE(::kill(pid, 0), 0) << pid;
}

TEST(TersumRun, ForwardsSignalsToAllRanks) {
  for (const auto& [number, name] : {std::pair{SIGINT, "INT"},
                                     {SIGTERM, "TERM"},
                                     {SIGHUP, "HUP"},
                                     {SIGUSR1, "USR1"},
                                     {SIGUSR2, "USR2"}}) {
    Process run(sh(3, std::string("trap 'echo got; exit 0' ") + name +
                          "; echo ready $TERSUM_RANK; while :; do sleep 0.02; done"));
    for (const char* ready : {"ready 0", "ready 1", "ready 2"}) run.wait_for(ready);
    run.signal(number);
    EXPECT_EQ(run.finish(), 0);
    for (const char* got : {"[0] got", "[1] got", "[2] got"})
      EXPECT_THAT(run.out(), HasSubstr(got));
  }
}

TEST(TersumRun, EndsOnAnInterruptLikeItsRanks) {
  Process run(sh(2, "echo ready $TERSUM_RANK group=$$; exec sleep 1000"));
  run.wait_for("ready 0");
  run.wait_for("ready 1");
  run.signal(SIGINT);
  EXPECT_EQ(run.finish(), 128 + SIGINT);
  expect_no_group_left(run, 2);
}

TEST(TersumRun, KillsRanksThatIgnoreInterruptsAtTheThird) {
  Process run(sh(2,
                 "n=0; trap 'n=$((n+1)); echo $TERSUM_RANK:$n' INT; echo ready $TERSUM_RANK; "
                 "while :; do sleep 0.02; done"));
  run.wait_for("ready 0");
  run.wait_for("ready 1");
  for (const char* count : {"1", "2"}) {
    run.signal(SIGINT);
    run.wait_for(std::string("0:") + count);
    run.wait_for(std::string("1:") + count);
  }
  run.signal(SIGINT);
  EXPECT_EQ(run.finish(), 128 + SIGKILL);
}

/// tersum-run is three processes that watch each other: the one that was started, a guard, and the
/// parent of the ranks. Bits say which of them are killed.
class KilledProcesses : public ::testing::TestWithParam<unsigned> {};

TEST_P(KilledProcesses, OfTersumRunLeaveNothingRunning) {
  // Each rank has a child, and one in a session of its own that ignores polite signals.
  Process run(
      sh(2,
         "trap '' TERM; setsid sleep 1000 & echo pid=$! pid=$$ parent=$PPID "
         "folder=$UCX_POSIX_DIR; sh -c 'echo pid=$$ ready $TERSUM_RANK; sleep 1000; :'; :"));
  run.wait_for("ready 0");
  run.wait_for("ready 1");
  const pid_t job = run.numbers_after("parent=").front();
  const std::array<pid_t, 3> processes = {run.pid(), parent_of(job), job};
  EXPECT_EQ(parent_of(processes[1]), run.pid());
  for (std::size_t i = 0; i < processes.size(); ++i) {
    if (GetParam() & (1u << i)) ::kill(processes[i], SIGKILL);
  }
  EXPECT_EQ(run.finish(), GetParam() & 1 ? -SIGKILL : 128 + SIGKILL);
  const std::vector<pid_t> ranks = run.numbers_after("pid=");
  EXPECT_EQ(ranks.size(), 6u);
  for (const pid_t pid : ranks) EXPECT_NE(::kill(pid, 0), 0) << pid;
  const std::string folder = run.text_after("folder=");
  EXPECT_NE(access(folder.c_str(), F_OK), 0) << folder;
}
INSTANTIATE_TEST_SUITE_P(TersumRun, KilledProcesses, ::testing::Values(1, 2, 3, 4, 5, 6));

TEST(TersumRun, IsHitAloneByACommandThatKillsItByName) {
  Process run(sh(1, "echo parent=$PPID; exec sleep 1000"));
  run.wait_for("parent=");
  const pid_t job = run.numbers_after("parent=").front();
  for (const pid_t other : {job, parent_of(job)}) {
    for (const char* name : {"comm", "cmdline"}) {
      std::ifstream file("/proc/" + std::to_string(other) + "/" + name);
      const std::string text{std::istreambuf_iterator<char>(file), {}};
      EXPECT_THAT(text, AllOf(Not(""), Not(HasSubstr("tersum-run"))));
    }
  }
  run.signal(SIGKILL);
  EXPECT_EQ(run.finish(), -SIGKILL);
}

TEST(TersumRun, OthersNameTheRankThatDiedBeforeTheyAreEnded) {
  Process run({"-n", "3", "--timeout-kill", "60000", "--", TERSUM_JOIN_PROGRAM, "1"});
  EXPECT_EQ(run.finish(), 128 + SIGKILL);
  EXPECT_THAT(run.out(), AllOf(HasSubstr("[0] PeerLost: rank 1 died"),
                               HasSubstr("[2] PeerLost: rank 1 died")));
}

}  // namespace
}  // namespace tersum::testing
