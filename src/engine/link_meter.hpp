// How much this process has sent to other hosts, and how long that has taken.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <ratio>

namespace tersum::runtime {

/// While an object of this class lives, the process counts as using its host's link. All
/// communicators share the totals, as they share the link. No call takes a lock, so any thread may
/// make them, and a forked child too.
class LinkMeter {
 public:
  LinkMeter() noexcept {
    std::uint64_t old = state_.load();
    while (!state_.compare_exchange_weak(old, old + 1 - ((old & kUsers) == 0 ? now() : 0))) {
    }
  }
  ~LinkMeter() {
    std::uint64_t old = state_.load();
    while (!state_.compare_exchange_weak(old, old - 1 + ((old & kUsers) == 1 ? now() : 0))) {
    }
  }
  LinkMeter(const LinkMeter&) = delete;
  LinkMeter& operator=(const LinkMeter&) = delete;

  /// Adds bytes that go to another host to sent_bytes().
  static void count(std::uint64_t bytes) noexcept { sent_ += bytes; }
  static std::uint64_t sent_bytes() noexcept { return sent_.load(); }

  /// Returns the time in which at least one object has lived.
  static double seconds() noexcept {
    std::uint64_t state = state_.load();
    if ((state & kUsers) != 0) state += now();
    return std::chrono::duration<double>(Ticks(state >> kUserBits)).count();
  }

 private:
  using Ticks = std::chrono::duration<std::uint64_t, std::ratio<1, 100'000>>;
  static constexpr int kUserBits = 20;
  static constexpr std::uint64_t kUsers = (std::uint64_t{1} << kUserBits) - 1;

  static std::uint64_t now() noexcept {
    const auto time = std::chrono::steady_clock::now().time_since_epoch();
    return std::chrono::duration_cast<Ticks>(time).count() << kUserBits;
  }

  /// The low bits count the users. The others hold the time in use, less the time at which the
  /// present use began. They overflow after five years of use.
  static inline std::atomic<std::uint64_t> state_{0};
  static inline std::atomic<std::uint64_t> sent_{0};
};

}  // namespace tersum::runtime
