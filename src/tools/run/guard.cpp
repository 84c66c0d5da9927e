#include "src/tools/run/guard.hpp"

#include <sys/prctl.h>
#include <sys/signalfd.h>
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

sigset_t block_signals() {
  sigset_t set;
  ::sigemptyset(&set);
  for (const int signal : kForwarded) ::sigaddset(&set, signal);
  ::sigaddset(&set, kAbandoned);
  ::sigaddset(&set, SIGCHLD);
  ::sigaddset(&set, SIGTTOU);  // then a process in the background may write to any terminal
  ::sigprocmask(SIG_BLOCK, &set, nullptr);
  return set;
}

int watch_signals() {
  const sigset_t set = block_signals();
  ::signal(SIGPIPE, SIG_IGN);
  const int descriptor = ::signalfd(-1, &set, SFD_CLOEXEC | SFD_NONBLOCK);
  if (descriptor < 0)
    throw std::system_error(errno, std::generic_category(), "cannot watch signals");
  return descriptor;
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
    const int signal = ::sigwaitinfo(&signals, nullptr);
    if (signal > 0 && signal != SIGCHLD) ::kill(guarded, signal);
  }
}

}  // namespace tersum::tools
