// Room for calls: who makes very many without an end in sight waits until some have ended.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <mutex>

namespace tersum::runtime {

/// Counts the calls of one session that have not ended. Beyond the limit a caller waits while calls
/// end. When none ends, they may need calls that are still to come (receives before sends, or
/// groups that the ranks call in different order): then the limit grows instead.
class CallRoom {
 public:
  /// So many calls take some 70 MB; an ordinary program never has as many.
  static constexpr std::size_t kMost = 32'768;

  explicit CallRoom(std::size_t most = kMost) : most_(most), limit_(most) {}

  /// Before a call, in a thread that may block.
  void enter() {
    if (calls_.fetch_add(1, std::memory_order_relaxed) < limit_.load(std::memory_order_relaxed))
      return;
    std::unique_lock lock(mutex_);
    ++waiting_;
    while (calls_.load() > limit_ / 4 * 3) {
      const std::size_t ended = ended_.load();
      if (ended_changed_.wait_for(lock, kPatience) == std::cv_status::timeout && ended == ended_)
        limit_ = limit_ * 2;
    }
    --waiting_;
  }
  /// Before a call in a thread that must not block.
  void enter_now() noexcept { calls_.fetch_add(1, std::memory_order_relaxed); }

  /// A call has ended, whatever its outcome.
  void leave() noexcept {
    const std::size_t left = calls_.fetch_sub(1) - 1;
    if (left < most_ / 2 && limit_.load(std::memory_order_relaxed) != most_) limit_ = most_;
    if (waiting_.load() == 0) return;
    ended_.fetch_add(1);
    if (left > limit_.load() / 4 * 3) return;
    const std::lock_guard lock(mutex_);
    ended_changed_.notify_all();
  }

 private:
  static constexpr std::chrono::milliseconds kPatience{100};

  const std::size_t most_;
  std::atomic<std::size_t> limit_, calls_{0}, ended_{0};
  std::atomic<int> waiting_{0};
  std::mutex mutex_;
  std::condition_variable ended_changed_;
};

}  // namespace tersum::runtime
