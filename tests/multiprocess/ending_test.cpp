// Programs that end, fork or are killed with a communicator in use: their own status, no hang, and
// peers that learn of it. Each way has its code in ending_program.cpp.
#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <map>
#include <string>
#include <vector>

#include "transport/free_port.hpp"

namespace tersum {
namespace {

using ::testing::AllOf;
using ::testing::Each;
using ::testing::HasSubstr;
using ::testing::StartsWith;

constexpr int kStatus = 7;   // of the program
constexpr int kRepeats = 2;  // what is wrong here is often wrong only now and then

struct Ended {
  int status = 0;      // or -signal
  std::string output;  // of both streams
};

/// One job of the program. Its timeouts are so long that nothing may wait for them.
class Job {
 public:
  Job(const std::string& way, int who, int size, const std::string& transport) {
    std::array<int, 2> input{};
    EXPECT_EQ(::pipe2(input.data(), O_CLOEXEC), 0);
    keep_input_ = input[1];
    for (int rank = 0; rank < size; ++rank) {
      std::map<std::string, std::string> settings{
          {"TERSUM_RANK", std::to_string(rank)},    {"TERSUM_SIZE", std::to_string(size)},
          {"TERSUM_ROOT", root_at(first_)},         {"SECOND_ROOT", root_at(second_)},
          {"TERSUM_TRANSPORT", transport},          {"TERSUM_LOG", "error"},
          {"TERSUM_TIMEOUT_MS", "600000"},          {"TERSUM_SHUTDOWN_TIMEOUT_MS", "600000"},
          {"TERSUM_HEARTBEAT_TIMEOUT_MS", "600000"}};
      if (transport == "tcp") settings["TERSUM_INTERFACE"] = "lo";
      // In a forked child nothing leads to what the threads of its parent had on their stacks, and
      // UCX forgets some bytes of what a thread is about to connect.
      if (way.starts_with("fork") || way == "connecting")
        settings["ASAN_OPTIONS"] = "detect_leaks=0";
      // A child keeps those stacks. ASan would take whatever is mapped in their place for a stack.
      if (way.starts_with("fork"))
        settings["GLIBC_TUNABLES"] = "glibc.pthread.stack_cache_size=1073741824";
      if (way == "signal-handler") settings["TSAN_OPTIONS"] = "report_signal_unsafe=0";
      std::array<int, 2> output{};
      EXPECT_EQ(::pipe2(output.data(), O_CLOEXEC), 0);
      const pid_t pid = ::fork();
      if (pid == 0) {
        for (const auto& [name, value] : settings) ::setenv(name.c_str(), value.c_str(), 1);
        ::dup2(input[0], 0);
        ::dup2(output[1], 1);
        ::dup2(output[1], 2);
        ::execl(TERSUM_ENDING_PROGRAM, "ending", way.c_str(), std::to_string(who).c_str(), nullptr);
        ::_exit(99);
      }
      ::close(output[1]);
      processes_.push_back({pid, output[0]});
    }
    ::close(input[0]);
  }
  ~Job() { ::close(keep_input_); }
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  /// Waits for a rank's process itself, then lets children that live on go.
  std::vector<Ended> finish() {
    std::vector<Ended> ranks;
    for (const auto& [pid, output] : processes_) {
      int status = 0;
      EXPECT_EQ(::waitpid(pid, &status, 0), pid);
      ranks.push_back({WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status), {}});
    }
    ::close(std::exchange(keep_input_, -1));
    for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
      std::array<char, 4096> text;
      for (ssize_t got; (got = ::read(processes_[rank].second, text.data(), text.size())) > 0;)
        ranks[rank].output.append(text.data(), static_cast<std::size_t>(got));
      ::close(processes_[rank].second);
    }
    return ranks;
  }

 private:
  static std::string root_at(const transport::testing::FreePort& port) {
    return "127.0.0.1:" + std::to_string(port.port());
  }

  transport::testing::FreePort first_, second_;
  int keep_input_ = -1;
  std::vector<std::pair<pid_t, int>> processes_;
};

class EndingOver : public ::testing::TestWithParam<const char*> {
 protected:
  /// Runs a job in which `who` (-1: all) ends in this way, and calls `check(rank, ended)`.
  template <class Check>
  void run(const std::string& way, int who, int size, const Check& check) {
    SCOPED_TRACE(way + ", rank " + std::to_string(who) + " of " + std::to_string(size));
    const auto ranks = Job(way, who, size, GetParam()).finish();
    for (int rank = 0; rank < size; ++rank) check(rank, ranks[static_cast<std::size_t>(rank)]);
  }
  /// All ranks end in this way, with the program's own status.
  void all(const std::string& way, const ::testing::Matcher<std::string>& output = "") {
    for (int i = 0; i < kRepeats; ++i)
      run(way, -1, 2, [&](int rank, const Ended& ended) {
        EXPECT_EQ(ended.status, kStatus) << "rank " << rank << ": " << ended.output;
        EXPECT_THAT(ended.output, output);
      });
  }
  /// One rank ends in this way; the others hear that this one has left or died.
  void one(const std::string& way, int status, const std::string& news) {
    for (const int who : {0, 1})
      run(way, who, 3 - who, [&](int rank, const Ended& ended) {
        EXPECT_EQ(ended.status, rank == who ? status : 0)
            << "rank " << rank << ": " << ended.output;
        if (rank == who) return;
        EXPECT_THAT(ended.output, HasSubstr("rank " + std::to_string(who)));
        EXPECT_THAT(ended.output, HasSubstr(news));
      });
  }
};
INSTANTIATE_TEST_SUITE_P(Each, EndingOver, ::testing::Values("shm", "tcp"),
                         [](const auto& instance) { return std::string(instance.param); });

TEST_P(EndingOver, AProgramThatForgetsItsCommunicatorHasItsOwnStatus) {
  all("return");
  all("c-interface");
}

TEST_P(EndingOver, ExitWithWorkPendingHasTheProgramsStatusAndPeersHearOfIt) {
  for (const char* way : {"pending", "exchange", "thread", "callback", "last-handle-in-callback"})
    one(way, kStatus, "left the job");
  one("callback-of-failure", kStatus, "the reason of a test");
  for (const char* way : {"pending", "exchange", "busy", "connecting"}) all(way);
}

TEST_P(EndingOver, ExitInASignalHandlerDoesNotWaitForTheDestructorThatItInterrupts) {
  all("signal-handler");
}

TEST_P(EndingOver, CallsOfStaticObjectsAfterTheEndAreRefused) {
  all("calls-after-exit", AllOf(StartsWith("InvalidState"), HasSubstr("ending")));
}

TEST_P(EndingOver, AProcessThatEndsWithoutHandlersIsDeadToItsPeers) {
  one("quick-exit", kStatus, "PeerLost");
  one("exit-without-handlers", kStatus, "PeerLost");
  one("exception", -SIGABRT, "PeerLost");
  one("signal", -SIGTERM, "PeerLost");
}

TEST_P(EndingOver, AForkedChildEndsAtOnceAndItsParentNoticesNothing) {
  all("fork-exit", "child 3\n");
  all("fork-drop", "child 3\n");
  all("fork-in-callback", "child 0\n");
}

TEST_P(EndingOver, CallsInAForkedChildSayWhyTheyAreRefused) {
  all("fork-call", AllOf(StartsWith("InvalidState"), HasSubstr("forked from rank"),
                         HasSubstr("ends in the parent"), HasSubstr("child 3\n")));
}

TEST_P(EndingOver, AForkedChildConnectsAnew) {
  all("fork-connect", "joined 2\nchild 7\n");
  // The ASan of g++ 12 leaves its heap locked in a child if another thread has just been allocating.
#if !defined(__SANITIZE_ADDRESS__)
  all("fork-busy", "child 3\nchild 3\nchild 3\njoined 2\nchild 7\n");
#endif
}

TEST_P(EndingOver, AChildThatLivesOnDoesNotHideTheDeathOfItsParent) {
  one("child-lives-on", -SIGKILL, "PeerLost");
  one("program-lives-on", -SIGKILL, "PeerLost");
}

TEST(Ending, TheLibraryMayBeUnloadedWithACommunicatorInUse) {
  for (int i = 0; i < kRepeats; ++i) {
    const int status =
        std::system("TERSUM_SIZE=1 TERSUM_RANK=0 " TERSUM_DLCLOSE_PROGRAM " " TERSUM_LIBRARY);
    EXPECT_TRUE(WIFEXITED(status));
    EXPECT_EQ(WEXITSTATUS(status), kStatus);
  }
}

}  // namespace
}  // namespace tersum
