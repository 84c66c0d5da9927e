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

/// The highest rate at which bytes have been sent.
class BestRate {
 public:
  bool reaches(double gbit) const noexcept { return gbit_ >= gbit; }
  void count(std::size_t bytes) noexcept {
    if ((counted_ += bytes) < kTimedBytes) return;
    const auto now = std::chrono::steady_clock::now();
    const std::chrono::duration<double, std::nano> time = now - std::exchange(since_, now);
    gbit_ = std::max(gbit_, 8 * static_cast<double>(std::exchange(counted_, 0)) / time.count());
  }

 private:
  static constexpr std::size_t kTimedBytes = 8 << 20;

  double gbit_ = 0;
  std::size_t counted_ = 0;
  std::chrono::steady_clock::time_point since_{};
};

class SendQueue {
 public:
  /// For a socket that has just been connected, to one of the rank's `peers`. Loopback need prove
  /// nothing.
  void begin(int socket, bool is_loopback, std::size_t peers) noexcept {
    is_fast_ = is_loopback;
    tcp_info info{};
    socklen_t size = sizeof(info);
    if (is_loopback || ::getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 ||
        info.tcpi_rtt >= kNearMicroseconds || !leave_to_kernel(socket))
      return;
    const int halved = static_cast<int>(short_bytes(peers, info.tcpi_rtt) / 2);  // it is doubled
    (void)::setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &halved, sizeof(halved));
  }

  /// Peers share a short queue. Each keeps enough for 8 Gbit/s, so that it can prove fast.
  static std::size_t short_bytes(std::size_t peers, std::size_t round_trip_us) noexcept {
    return std::clamp(std::max(kShortBytes / peers, round_trip_us * 1000), kShortestBytes,
                      kShortBytes);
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

 private:
  static constexpr unsigned kNearMicroseconds = 500;  // of a round trip
  static constexpr std::size_t kShortBytes = 416 << 10, kShortestBytes = 128 << 10;

  /// False before Linux 5.14, where a short queue would stay short.
  static bool leave_to_kernel(int socket) noexcept {
    constexpr int kBufferLock = 72, kNone = 0;  // SO_BUF_LOCK
    return ::setsockopt(socket, SOL_SOCKET, kBufferLock, &kNone, sizeof(int)) == 0;
  }

  BestRate own_;
  bool is_fast_ = false;
};

}  // namespace tersum::transport
