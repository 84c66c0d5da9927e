#include "src/base/standard_streams.hpp"

#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <climits>
#include <csignal>
#include <cstddef>

namespace tersum {
namespace {

/// Keeps the signals that a failed write raises from this thread.
class WithoutWriteSignals {
 public:
  WithoutWriteSignals() noexcept {
    sigset_t blocked;
    ::sigemptyset(&blocked);
    for (const int signal : {SIGPIPE, SIGXFSZ, SIGTTOU}) ::sigaddset(&blocked, signal);
    ::pthread_sigmask(SIG_BLOCK, &blocked, &before_);
    ::sigpending(&pending_);
  }
  ~WithoutWriteSignals() { ::pthread_sigmask(SIG_SETMASK, &before_, nullptr); }
  WithoutWriteSignals(const WithoutWriteSignals&) = delete;
  WithoutWriteSignals& operator=(const WithoutWriteSignals&) = delete;

  /// Takes back the signal that has come with `error`, unless the program had one pending.
  void discard_signal_of(int error) const noexcept {
    const int signal = error == EPIPE ? SIGPIPE : SIGXFSZ;
    if ((error != EPIPE && error != EFBIG) || ::sigismember(&pending_, signal) == 1) return;
    sigset_t one;
    ::sigemptyset(&one);
    ::sigaddset(&one, signal);
    const timespec at_once{};
    ::sigtimedwait(&one, nullptr, &at_once);
  }

 private:
  sigset_t before_{}, pending_{};
};

/// After descriptor 2 was closed, the next checkpoint or connection that is opened gets its number.
/// A real standard error is inherited by child processes, and is no connection over a network.
bool is_standard_error(const struct stat& about) noexcept {
  if (::fcntl(STDERR_FILENO, F_GETFD) != 0) return false;
  if (!S_ISSOCK(about.st_mode)) return (about.st_mode & S_IFMT) != 0;
  int family = 0;
  socklen_t size = sizeof(family);
  return ::getsockopt(STDERR_FILENO, SOL_SOCKET, SO_DOMAIN, &family, &size) == 0 &&
         family == AF_UNIX;
}

/// A reader that is only slow loses nothing. One that has stopped delays only the first line.
bool wait_for_reader(int descriptor) noexcept {
  constexpr int kMilliseconds = 200;
  static std::atomic<bool> has_stopped{false};
  pollfd request{.fd = descriptor, .events = POLLOUT, .revents = 0};
  const bool is_ready = ::poll(&request, 1, has_stopped ? 0 : kMilliseconds) != 0;
  has_stopped = !is_ready;
  return is_ready;
}

void write_while_it_reads(int descriptor, mode_t kind, std::string_view text) noexcept {
  constexpr int kMostRetries = 8;  // Other processes may be faster to fill the pipe again.
  const WithoutWriteSignals signals;
  for (int retries = 0; !text.empty() && retries < kMostRetries && wait_for_reader(descriptor);) {
    const std::size_t size = S_ISREG(kind) ? text.size() : std::min<size_t>(text.size(), PIPE_BUF);
    const ssize_t written = S_ISSOCK(kind) ? ::send(descriptor, text.data(), size, MSG_DONTWAIT)
                                           : ::write(descriptor, text.data(), size);
    if (written > 0) {
      text.remove_prefix(static_cast<std::size_t>(written));
    } else if (written == 0 || errno == EAGAIN || errno == EINTR) {
      ++retries;
    } else {
      return signals.discard_signal_of(errno);
    }
  }
}

}  // namespace

void write_to_standard_error(std::string_view text) noexcept {
  struct stat about{};
  if (::fstat(STDERR_FILENO, &about) != 0 || !is_standard_error(about)) return;
  // O_NONBLOCK on descriptor 2 itself would change it for all who share it.
  const bool may_block = S_ISFIFO(about.st_mode) || ::isatty(STDERR_FILENO) == 1;
  const int own =
      may_block ? ::open("/proc/self/fd/2", O_WRONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC) : -1;
  write_while_it_reads(own >= 0 ? own : STDERR_FILENO, about.st_mode, text);
  if (own >= 0) ::close(own);
}

void reserve_closed_standard_streams() noexcept {
  for (;;) {
    const int lowest = ::open("/dev/null", O_PATH | O_CLOEXEC);
    if (lowest > STDERR_FILENO) ::close(lowest);
    if (lowest < 0 || lowest > STDERR_FILENO) return;
  }
}

}  // namespace tersum
