// A cap on what all connections of a rank send together.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <mutex>

namespace tersum::transport {

/// Hands out turns in the order in which they are asked for, so no connection starves. Any thread.
class RateLimit {
 public:
  using Clock = std::chrono::steady_clock;

  explicit RateLimit(double bytes_per_second) : bytes_per_second_(bytes_per_second) {}

  double bytes_per_second() const noexcept { return bytes_per_second_; }

  /// The most bytes that one turn should have: those of 2 ms.
  std::size_t turn_bytes() const noexcept {
    return static_cast<std::size_t>(std::clamp(bytes_per_second_ * 2e-3, 1024.0, 1048576.0));
  }

  /// When so many bytes may be sent.
  Clock::time_point reserve(std::size_t bytes, Clock::time_point now = Clock::now()) {
    const std::chrono::duration<double> time(static_cast<double>(bytes) / bytes_per_second_);
    const std::lock_guard lock(mutex_);
    const Clock::time_point due = std::max(free_at_, now - kCatchUp);
    free_at_ = due + std::chrono::duration_cast<Clock::duration>(time);
    return due;
  }

 private:
  /// A thread that comes late may make up for so much time.
  static constexpr std::chrono::milliseconds kCatchUp{10};

  const double bytes_per_second_;
  std::mutex mutex_;
  Clock::time_point free_at_{};
};

}  // namespace tersum::transport
