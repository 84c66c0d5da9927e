// How fast a connection is, and how much the kernel holds for it.
//
// Left to itself it takes megabytes. On a slow link urgent messages and answers wait behind them.
// So a connection to a near peer has a short queue, until it proves fast.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <utility>

namespace tersum::transport {

/// A round trip to a near peer takes less.
inline constexpr std::size_t kNearMicroseconds = 500;

/// The highest rate at which bytes have been moved.
class BestRate {
 public:
  using Clock = std::chrono::steady_clock;

  bool reaches(double gbit) const noexcept { return best_ >= gbit; }
  /// Twice in a row. For a reader, whom bytes that have waited for it reach faster than the link is.
  bool keeps(double gbit) const noexcept { return kept_ >= gbit; }

  void count(std::size_t bytes, Clock::time_point now = Clock::now()) noexcept {
    if ((counted_ += bytes) < kTimedBytes) return;
    const std::chrono::duration<double, std::nano> time = now - std::exchange(since_, now);
    const double gbit = 8 * static_cast<double>(std::exchange(counted_, 0)) / time.count();
    best_ = std::max(best_, gbit);
    kept_ = std::max(kept_, std::min(gbit, std::exchange(last_, gbit)));
  }

 private:
  static constexpr std::size_t kTimedBytes = 8 << 20;

  double best_ = 0, kept_ = 0, last_ = 0;  // Gbit/s
  std::size_t counted_ = 0;
  Clock::time_point since_{};
};

class SendQueue {
 public:
  /// For a socket that has just been connected. Loopback need prove nothing.
  void begin(int socket, bool is_loopback) noexcept {
    is_fast_ = is_loopback;
    tcp_info info{};
    socklen_t size = sizeof(info);
    if (is_loopback || ::getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 ||
        info.tcpi_rtt >= kNearMicroseconds || !leave_to_kernel(socket))
      return;
    const int halved = kShortBytes / 2;  // it is doubled
    (void)::setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &halved, sizeof(halved));
  }

  /// Whatever it holds is soon gone.
  bool drains_soon() const noexcept { return is_fast_ || own_.reaches(0.5); }
  /// Besides, the rank's connections together have carried 1.5 Gbit/s.
  bool is_fast() const noexcept { return is_fast_; }

  /// The socket has taken so many bytes. `all`: of the rank's connections that are not fast yet.
  void count(int socket, std::size_t bytes, BestRate& all) noexcept {
    if (is_fast_) return;
    own_.count(bytes);
    all.count(bytes);
    is_fast_ = drains_soon() && all.reaches(1.5);
    if (is_fast_) (void)leave_to_kernel(socket);
  }

  /// While `more` is to be written, a slow link gets full packets only. Else each end of a narrow
  /// window would cost a header.
  void fill_packets(int socket, bool more) noexcept {
    const int corked = more && !is_fast_ ? 1 : 0;
    if (std::exchange(corked_, corked) != corked)
      (void)::setsockopt(socket, IPPROTO_TCP, TCP_CORK, &corked, sizeof(corked));
  }

 private:
  static constexpr int kShortBytes = 416 << 10;

  /// False before Linux 5.14, where a short queue would stay short.
  static bool leave_to_kernel(int socket) noexcept {
    constexpr int kBufferLock = 72, kNone = 0;  // SO_BUF_LOCK
    return ::setsockopt(socket, SOL_SOCKET, kBufferLock, &kNone, sizeof(int)) == 0;
  }

  BestRate own_;
  bool is_fast_ = false;
  int corked_ = 0;
};

}  // namespace tersum::transport
