// Ranks as processes: the test's own program again, started with the variables of a launcher to run
// the test Runs of the same file, which does what role() says.
#pragma once

#include <gtest/gtest.h>
#include <netinet/in.h>
#include <signal.h>
#include <spawn.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <cstdlib>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

namespace tersum::test {

/// Of this process in a Job; empty outside of one.
inline std::string role() {
  const char* value = std::getenv("TERSUM_TEST_ROLE");
  return value != nullptr ? value : "";
}

/// A port in TIME_WAIT: for a minute, only those get it who ask for it with SO_REUSEADDR.
inline int free_port() {
  const int socket = ::socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  socklen_t length = sizeof(address);
  const int on = 1;
  EXPECT_EQ(::setsockopt(socket, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)), 0);
  EXPECT_EQ(::bind(socket, reinterpret_cast<sockaddr*>(&address), length), 0);
  EXPECT_EQ(::getsockname(socket, reinterpret_cast<sockaddr*>(&address), &length), 0);
  const int client = ::socket(AF_INET, SOCK_STREAM, 0);
  EXPECT_EQ(::listen(socket, 1), 0);
  EXPECT_EQ(::connect(client, reinterpret_cast<sockaddr*>(&address), length), 0);
  for (const int end : {::accept(socket, nullptr, nullptr), client, socket}) ::close(end);
  return ntohs(address.sin_port);
}

/// One process for each letter of `hosts`, which says on which host it believes to be.
class Job {
 public:
  Job(const std::string& hosts, const std::string& role_name,
      const std::vector<std::string>& settings = {}) {
    const std::string root = "127.0.0.1:" + std::to_string(free_port());
    for (std::size_t rank = 0; rank < hosts.size(); ++rank) {
      std::vector<std::string> variables = settings;
      variables.insert(
          variables.end(),
          {"TERSUM_TEST_ROLE=" + role_name, "TERSUM_RANK=" + std::to_string(rank),
           "TERSUM_SIZE=" + std::to_string(hosts.size()), "TERSUM_HOST_ID=" + hosts.substr(rank, 1),
           "TERSUM_ROOT=" + root, "TERSUM_INTERFACE=lo", "TERSUM_HEARTBEAT_TIMEOUT_MS=3000"});
      pids_.push_back(start(std::move(variables)));
    }
  }
  ~Job() {
    for (const pid_t pid : pids_)
      if (pid > 0) ::kill(pid, SIGKILL);
    for (std::size_t rank = 0; rank < pids_.size(); ++rank) status_of(rank);
  }
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  /// Waits for a rank: its exit code, or minus the signal that ended it. One that is still there
  /// two minutes after the start is killed: it hangs.
  int status_of(std::size_t rank) {
    pid_t& pid = pids_[rank];
    int status = 0;
    if (pid > 0) {
      pid_t ended = 0;
      while ((ended = ::waitpid(pid, &status, WNOHANG)) == 0) {
        if (std::chrono::steady_clock::now() > deadline_) ::kill(pid, SIGKILL);
        std::this_thread::sleep_for(std::chrono::milliseconds(5));
      }
      EXPECT_EQ(ended, pid) << "waitpid";
    }
    pid = -1;
    return WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status);
  }

 private:
  /// The test Runs of the file that the present test is in.
  static std::string runner() {
    const testing::UnitTest& program = *testing::UnitTest::GetInstance();
    const std::string_view file = program.current_test_info()->file();
    for (int i = 0; i < program.total_test_suite_count(); ++i) {
      const testing::TestSuite& suite = *program.GetTestSuite(i);
      for (int j = 0; j < suite.total_test_count(); ++j)
        if (const auto* test = suite.GetTestInfo(j);
            test->file() == file && test->name() == std::string_view("Runs"))
          return std::string(suite.name()) + ".Runs";
    }
    ADD_FAILURE() << file << " has no test Runs";
    return "none";
  }
  static pid_t start(std::vector<std::string> variables) {
    std::string filter = "--gtest_filter=" + runner(), program = "/proc/self/exe";
    std::vector<char*> arguments{program.data(), filter.data(), nullptr}, environment;
    for (std::string& variable : variables) environment.push_back(variable.data());
    for (char** entry = ::environ; *entry != nullptr; ++entry)
      if (!std::string_view(*entry).starts_with("CUDA_DEVICE_MAX_CONNECTIONS=") &&
          !std::string_view(*entry).starts_with("GTEST_"))  // in another shard it would run no test
        environment.push_back(*entry);
    environment.push_back(nullptr);
    pid_t pid = -1;
    EXPECT_EQ(::posix_spawn(&pid, "/proc/self/exe", nullptr, nullptr, arguments.data(),
                            environment.data()),
              0);
    return pid;
  }

  const std::chrono::steady_clock::time_point deadline_ =
      std::chrono::steady_clock::now() + std::chrono::minutes(5);
  std::vector<pid_t> pids_;
};

}  // namespace tersum::test
