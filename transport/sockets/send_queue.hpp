// How fast a connection is, and how much the kernel holds for it.
//
// Left to itself it takes megabytes. On a slow link urgent messages and answers wait behind them, and
// some peers get ahead of others. So a connection to a near peer has a short queue, until it proves fast.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <utility>

namespace tersum::transport {

class SendQueue {
 public:
  /// For a socket that has just been connected. Loopback need prove nothing.
  void begin(int socket, bool is_loopback) noexcept {
    if (is_loopback) best_ = {};
    tcp_info info{};
    socklen_t size = sizeof(info);
    if (!is_loopback && ::getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 &&
        info.tcpi_rtt < kNearMicroseconds && leave_to_kernel(socket))
      (void)::setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &kShortBytes, sizeof(int));
  }

  /// It has carried 0.5 Gbit/s: whatever it holds is soon gone.
  bool drains_soon() const noexcept { return best_ < std::chrono::milliseconds(135); }
  /// It has carried 1.5 Gbit/s.
  bool is_fast() const noexcept { return best_ < std::chrono::milliseconds(45); }

  /// The socket has taken so many bytes.
  void count(int socket, std::size_t bytes) noexcept {
    if (is_fast() || (counted_ += bytes) < kTimedBytes) return;
    counted_ = 0;
    const auto now = Clock::now();
    best_ = std::min(best_, now - std::exchange(since_, now));
    if (is_fast()) (void)leave_to_kernel(socket);
  }

 private:
  using Clock = std::chrono::steady_clock;
  static constexpr unsigned kNearMicroseconds = 500;  // of a round trip
  static constexpr int kShortBytes = 208 << 10;       // the kernel doubles it
  static constexpr std::size_t kTimedBytes = 8 << 20;

  /// False before Linux 5.14, where a short queue would stay short.
  static bool leave_to_kernel(int socket) noexcept {
    constexpr int kBufferLock = 72, kNone = 0;  // SO_BUF_LOCK
    return ::setsockopt(socket, SOL_SOCKET, kBufferLock, &kNone, sizeof(int)) == 0;
  }

  Clock::duration best_ = Clock::duration::max();  // for kTimedBytes
  std::size_t counted_ = 0;
  Clock::time_point since_{};
};

}  // namespace tersum::transport
