#include "src/tools/run/signals.hpp"

#include <sys/signalfd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <iterator>
#include <system_error>
#include <utility>

#include "src/tools/run/guard.hpp"

namespace tersum::tools {
namespace {

constexpr auto kOneRequest = std::chrono::seconds(1);
constexpr std::array kFromUsers = {SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2, SIGQUIT};

/// Asio's signal_set would install handlers, which ranks would inherit between fork and exec.
int open_signal_descriptor() {
  const sigset_t set = block_signals();
  ::signal(SIGPIPE, SIG_IGN);
  ::signal(SIGXFSZ, SIG_IGN);  // A log that reaches `ulimit -f` is like one on a full disk.
  const int descriptor = ::signalfd(-1, &set, SFD_CLOEXEC);
  if (descriptor < 0)
    throw std::system_error(errno, std::generic_category(), "cannot watch signals");
  return descriptor;
}

}  // namespace

std::vector<int> ignored_signals() {
  std::vector<int> ignored;
  std::ranges::copy_if(kFromUsers, std::back_inserter(ignored), is_ignored);
  return ignored;
}

void ignore_only(const std::vector<int>& signals) {
  for (const int signal : kFromUsers)
    ::signal(signal, std::ranges::count(signals, signal) > 0 ? SIG_IGN : SIG_DFL);
}

Signals::Signals(Loop& loop, std::function<void(int)> on_signal)
    : loop_(loop),
      on_signal_(std::move(on_signal)),
      input_(loop, open_signal_descriptor(), [this](std::string_view bytes) { on_input(bytes); }) {}

void Signals::on_input(std::string_view bytes) {
  for (signalfd_siginfo info{}; bytes.size() >= sizeof(info); bytes.remove_prefix(sizeof(info))) {
    std::memcpy(&info, bytes.data(), sizeof(info));
    const auto signal = static_cast<int>(info.ssi_signo);
    if (signal == kAbandoned) {
      on_signal_(signal);
    } else if (signal != SIGCHLD) {
      add(signal, info.ssi_code == SI_QUEUE ? info.ssi_int : 0);
    }
  }
  loop_.wake();
}

void Signals::add(int signal, int route) {
  const auto now = std::chrono::steady_clock::now();
  const auto last = last_.find(signal);
  if (last != last_.end() && now - last->second.time < kOneRequest) {
    // At a logout, the shell and the kernel both send SIGHUP. But each Ctrl-C counts.
    if (route != last->second.route || signal == SIGTERM || signal == SIGHUP) return;
  }
  last_[signal] = {route, now};
  on_signal_(signal);
}

}  // namespace tersum::tools
