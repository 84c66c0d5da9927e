// The signals that reach the process behind the guards.
#pragma once

#include <signal.h>

#include <chrono>
#include <functional>
#include <map>
#include <string_view>
#include <vector>

#include "src/tools/run/io/loop.hpp"

namespace tersum::tools {

/// Whether one of kForwarded asks the job to end.
inline bool asks_to_end(int signal) noexcept {
  return signal != SIGUSR1 && signal != SIGUSR2;
}

/// The signals that this process ignores, of those that a user or a terminal sends.
std::vector<int> ignored_signals();
/// Ignores these, and no others of those.
void ignore_only(const std::vector<int>& signals);

/// Reports kAbandoned, and each request of kForwarded once, although a service manager signals
/// every process and the guards pass theirs on. Each signal wakes the loop, and so does SIGCHLD.
class Signals {
 public:
  /// Also ignores SIGPIPE and SIGXFSZ. Throws std::system_error.
  Signals(Loop& loop, std::function<void(int)> on_signal);

  /// Takes a signal that the launcher has passed on.
  void add_from_launcher(int signal) { add(signal, -1); }

 private:
  struct Request {
    int route = 0;  ///< the number of guards that it has passed
    std::chrono::steady_clock::time_point time;
  };

  void on_input(std::string_view bytes);
  void add(int signal, int route);

  Loop& loop_;
  std::function<void(int)> on_signal_;
  std::map<int, Request> last_;
  PipeReader input_;
};

}  // namespace tersum::tools
