// How fast a connection is, and how much the kernel holds for it.
//
// Left to itself it takes megabytes. On a slow link urgent messages and answers wait behind them.
// So a connection to a near peer has a short queue, until it proves fast.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <bit>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <utility>

namespace tersum::transport {

/// A round trip to a near peer takes less.
inline constexpr std::size_t kNearMicroseconds = 500;
/// A fast link carries so much.
inline constexpr double kFastGbit = 1.5;

/// The shortest one that a connection has had, in microseconds: a single one may have met a queue.
/// Unknown counts as far.
inline std::size_t shortest_round_trip(int socket) noexcept {
  std::array<std::uint32_t, 38> info{};  // ends with tcpi_min_rtt, which glibc's tcp_info lacks
  socklen_t size = sizeof(info);
  if (::getsockopt(socket, IPPROTO_TCP, TCP_INFO, info.data(), &size) != 0 || size < sizeof(info))
    return kNearMicroseconds;
  return info.back() > 0 ? info.back() : kNearMicroseconds;
}

/// The highest rate at which bytes have been moved.
class BestRate {
 public:
  using Clock = std::chrono::steady_clock;

  bool reaches(double gbit) const noexcept { return best_ >= gbit; }

  void count(std::size_t bytes, Clock::time_point now = Clock::now()) noexcept {
    if ((counted_ += bytes) < kTimedBytes) return;
    const std::chrono::duration<double, std::nano> time = now - std::exchange(since_, now);
    const double gbit = 8 * static_cast<double>(std::exchange(counted_, 0)) / time.count();
    best_ = std::max(best_, gbit);
  }

 private:
  static constexpr std::size_t kTimedBytes = 8 << 20;

  double best_ = 0;  // Gbit/s
  std::size_t counted_ = 0;
  Clock::time_point since_{};
};

class SendQueue {
 public:
  /// For a socket that has just been connected, to one of the rank's `peers`. Loopback need prove
  /// nothing. Unless it `steers`, it only measures.
  void begin(int socket, bool is_loopback, std::size_t peers, bool steers) noexcept {
    steers_ = steers;
    is_fast_ = is_loopback;
    peers_ = peers;
    if (!is_fast_) shorten_if_near(socket);
  }

  /// For small messages peers share a short queue. Each keeps enough for 8 Gbit/s, so that it can
  /// prove fast.
  static std::size_t shared_bytes(std::size_t peers, std::size_t round_trip_us) noexcept {
    return std::clamp(std::max(kShortBytes / peers, round_trip_us * 1000), kShortestBytes,
                      kShortBytes);
  }

  /// Whatever it holds is soon gone.
  bool drains_soon() const noexcept { return is_fast_ || own_.reaches(0.5); }
  /// Besides, the rank's connections together have carried kFastGbit.
  bool is_fast() const noexcept { return is_fast_; }

  /// The socket has taken so many bytes. `all`: of the rank's connections that are not fast yet.
  void count(int socket, std::size_t bytes, BestRate& all) noexcept {
    if (is_fast_) return;
    if (std::has_single_bit(++writes_)) shorten_if_near(socket);  // now and then
    own_.count(bytes);
    all.count(bytes);
    is_fast_ = drains_soon() && all.reaches(kFastGbit);
    if (is_fast_) (void)leave_to_kernel(socket);
  }

  /// Whether more of a large message is to be written. Its receiver sets the pace, so it gets a whole
  /// short queue. And its packets leave full.
  void stream(int socket, bool more) noexcept {
    const int corked = more && steers_ && !is_fast_ ? 1 : 0;
    if (std::exchange(corked_, corked) == corked) return;
    (void)::setsockopt(socket, IPPROTO_TCP, TCP_CORK, &corked, sizeof(corked));
    if (share_ > 0 && !is_fast_) set_length(socket);
  }

 private:
  static constexpr std::size_t kShortBytes = 416 << 10, kShortestBytes = 128 << 10;

  void shorten_if_near(int socket) noexcept {
    if (!steers_) return;
    const std::size_t round_trip_us = shortest_round_trip(socket);
    if (round_trip_us >= kNearMicroseconds || !leave_to_kernel(socket)) return;
    share_ = shared_bytes(peers_, round_trip_us);
    set_length(socket);
  }

  void set_length(int socket) const noexcept {
    const int halved =
        static_cast<int>((corked_ != 0 ? kShortBytes : share_) / 2);  // it is doubled
    (void)::setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &halved, sizeof(halved));
  }

  /// False before Linux 5.14, where a short queue would stay short.
  static bool leave_to_kernel(int socket) noexcept {
    constexpr int kBufferLock = 72, kNone = 0;  // SO_BUF_LOCK
    return ::setsockopt(socket, SOL_SOCKET, kBufferLock, &kNone, sizeof(int)) == 0;
  }

  BestRate own_;
  bool is_fast_ = false, steers_ = true;
  int corked_ = 0;
  std::size_t peers_ = 1, writes_ = 0;
  std::size_t share_ = 0;  // 0: the queue is left to the kernel
};

}  // namespace tersum::transport
