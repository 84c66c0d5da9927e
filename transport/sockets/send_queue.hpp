// How much the kernel holds for one connection.
//
// Left to itself it takes megabytes. On a slow link urgent messages and answers wait behind them, and
// some peers get ahead of others. So a connection to a near peer has a short queue, until it proves fast.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <chrono>
#include <cstddef>
#include <utility>

namespace tersum::transport {

class SendQueue {
 public:
  /// For a socket that has just been connected.
  void begin(int socket) noexcept {
    tcp_info info{};
    socklen_t size = sizeof(info);
    is_short_ = ::getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 &&
                info.tcpi_rtt < kNearMicroseconds && leave_to_kernel(socket) &&
                ::setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &kShortBytes, sizeof(int)) == 0;
  }

  bool is_short() const noexcept { return is_short_; }

  /// The socket has taken so many bytes.
  void count(int socket, std::size_t bytes) noexcept {
    if (!is_short_ || (counted_ += bytes) < kFastBytes) return;
    counted_ = 0;
    const auto now = std::chrono::steady_clock::now();
    if (now - std::exchange(since_, now) < kFastTime) is_short_ = !leave_to_kernel(socket);
  }

 private:
  static constexpr unsigned kNearMicroseconds = 500;  // of a round trip
  static constexpr int kShortBytes = 208 << 10;       // the kernel doubles it
  static constexpr std::size_t kFastBytes = 8 << 20;
  static constexpr std::chrono::milliseconds kFastTime{45};  // 1.5 Gbit/s

  /// False before Linux 5.14, where a short queue would stay short.
  static bool leave_to_kernel(int socket) noexcept {
    constexpr int kBufferLock = 72, kNone = 0;  // SO_BUF_LOCK
    return ::setsockopt(socket, SOL_SOCKET, kBufferLock, &kNone, sizeof(int)) == 0;
  }

  bool is_short_ = false;
  std::size_t counted_ = 0;
  std::chrono::steady_clock::time_point since_{};
};

}  // namespace tersum::transport
