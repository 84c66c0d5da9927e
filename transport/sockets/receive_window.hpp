// How many bytes each peer may have in flight towards this rank.
//
// On a slow link TCP lets some senders get ahead, and their bytes wait in the switch while other links
// are idle. So near peers all get the same narrow window, until the link proves fast. The kernel
// keeps that pace alone: the queues on both sides stay long enough for a thread that comes late.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <cstddef>
#include <utility>

#include "transport/sockets/send_queue.hpp"

namespace tersum::transport {

class ReceiveWindow {
 public:
  static constexpr std::size_t kWide = 1 << 30;

  /// For all of a rank's peers, by the round trip to the farthest: beside a wide window a narrow one
  /// would starve. It is enough for 8 Gbit/s, so that the link can prove fast.
  static std::size_t bytes_for(std::size_t round_trip_us) noexcept {
    return round_trip_us < kNearMicroseconds ? std::max(kNarrowest, round_trip_us * 1000) : kWide;
  }

  /// After each read, for the kernel widens a window on its own.
  void set(int socket, std::size_t bytes) noexcept {
    const bool was_narrow = std::exchange(is_narrow_, bytes < kWide);
    if (is_narrow_ && !was_narrow) lengthen_queue(socket);
    const int clamp = static_cast<int>(bytes);
    if (is_narrow_ || was_narrow)
      (void)::setsockopt(socket, IPPROTO_TCP, TCP_WINDOW_CLAMP, &clamp, sizeof(clamp));
  }

 private:
  static constexpr std::size_t kNarrowest = 64 << 10;  // what a sender hands to its card at once
  static constexpr int kQueueBytes = 1 << 20;

  /// The kernel makes room for a low-water mark, and keeps it. SO_RCVBUF would end all growth.
  static void lengthen_queue(int socket) noexcept {
    int mark = 1;
    socklen_t size = sizeof(mark);
    (void)::getsockopt(socket, SOL_SOCKET, SO_RCVLOWAT, &mark, &size);
    for (const int bytes : {kQueueBytes, mark})
      (void)::setsockopt(socket, SOL_SOCKET, SO_RCVLOWAT, &bytes, sizeof(bytes));
  }

  bool is_narrow_ = false;
};

}  // namespace tersum::transport
