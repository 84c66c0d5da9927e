#include "src/tools/run/guard.hpp"

#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <iostream>
#include <string_view>
#include <system_error>

#include "src/tools/run/family.hpp"

namespace tersum::tools {
namespace {

constexpr std::string_view kName = "rank-guard";

/// `killall tersum-run` and `pkill -f tersum-run` are for the process that the user has started.
void rename() {
  ::prctl(PR_SET_NAME, kName.data());
  char* name = program_invocation_short_name;  // in the memory that /proc shows as command line
  const std::size_t length = std::strlen(name);
  std::fill_n(name, length, ' ');
  kName.copy(name, length);
}

}  // namespace

bool is_ignored(int signal) noexcept {
  struct sigaction action = {};
  return ::sigaction(signal, nullptr, &action) == 0 && action.sa_handler == SIG_IGN;
}

sigset_t block_signals() {
  ::signal(SIGCHLD, SIG_DFL);  // if it were ignored, no child would leave its exit code
  sigset_t set;
  ::sigemptyset(&set);
  for (const int signal : kForwarded) {
    if (!is_ignored(signal)) ::sigaddset(&set, signal);
  }
  ::sigaddset(&set, kAbandoned);
  ::sigaddset(&set, SIGCHLD);
  ::sigaddset(&set, SIGTTOU);  // then a process in the background may write to any terminal
  ::sigprocmask(SIG_BLOCK, &set, nullptr);
  return set;
}

std::optional<int> guard() {
  const sigset_t signals = block_signals();
  adopt_orphans();
  const pid_t self = ::getpid();
  const pid_t guarded = ::fork();
  if (guarded < 0) throw std::system_error(errno, std::generic_category(), "cannot fork");
  if (guarded == 0) {
    ::setpgid(0, 0);
    ::prctl(PR_SET_PDEATHSIG, kAbandoned);
    if (::getppid() != self) ::raise(kAbandoned);  // it was gone before the line above
    rename();
    return std::nullopt;
  }
  for (;;) {
    int status = 0;
    pid_t ended;
    while ((ended = ::waitpid(-1, &status, WNOHANG)) > 0 && ended != guarded) {
    }
    if (ended == guarded) {
      kill_descendants();
      if (WIFSIGNALED(status)) {
        std::cerr << "tersum-run: the process that ran the ranks was killed; they have been ended"
                  << std::endl;
      }
      return WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
    }
    siginfo_t info{};
    const int signal = ::sigwaitinfo(&signals, &info);
    const sigval passed{.sival_int = 1 + (info.si_code == SI_QUEUE ? info.si_value.sival_int : 0)};
    if (signal > 0 && signal != SIGCHLD) ::sigqueue(guarded, signal, passed);
  }
}

}  // namespace tersum::tools
