// When a rank has had calls in flight. tersum-status compares the ranks by it.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace tersum::runtime {

/// Records the time in which at least one call was unfinished, here called waiting, and the ends of
/// the last steps. Its memory is fixed: older times are kept more coarsely. For one thread.
class WaitHistory {
 public:
  using Time = std::chrono::steady_clock::time_point;
  using Duration = Time::duration;

  /// The most periods that recent_periods() gives.
  static constexpr std::size_t kPeriods = 12;

  WaitHistory() {
    marks_.reserve(kMostMarks);
    for (auto* ends : {&step_ends_, &call_ends_}) ends->reserve(kPeriods + 1);
  }

  /// Notes that a call begins, after `steps` training steps have been completed.
  void begin(Time now, std::uint64_t steps) noexcept {
    if (steps != steps_ && last_end_ != Time()) end_period(step_ends_, last_end_);
    steps_ = steps;
    if (pending_ == 0) mark(now);
    ++pending_;
  }

  /// Notes that a call ends.
  void end(Time now) noexcept {
    if (pending_ == 1) mark(now);
    --pending_;
    last_end_ = now;
    if (pending_ == 0 || call_ends_.empty() || now - call_ends_.back() >= kLongestOverlap)
      end_period(call_ends_, now);
  }

  /// Returns the seconds for which the rank had waited by `time`, which must not lie in the future.
  double seconds_until(Time time) const noexcept {
    const auto after = std::ranges::upper_bound(marks_, time, {}, &Mark::time);
    if (after == marks_.begin()) return 0;
    const Mark& before = *(after - 1);
    const double since = in_seconds(time - before.time);
    if (after == marks_.end()) return before.waited + (pending_ > 0 ? since : 0);
    const double share = (after->waited - before.waited) / in_seconds(after->time - before.time);
    return before.waited + share * since;
  }

  /// Divides the recent past into periods, and returns how long ago their bounds were, the oldest
  /// first. A period is one training step, or several short ones. While no steps are counted, calls
  /// take their place.
  std::vector<Duration> recent_periods(Time now) const {
    std::vector<Duration> ages;
    for (const Time bound : counts_steps() ? step_ends_ : call_ends_) ages.push_back(now - bound);
    return ages;
  }

  /// Returns the seconds of waiting in each period, whose bounds may be those of another rank.
  std::vector<double> seconds_in(std::span<const Duration> ages, Time now) const {
    std::vector<double> waits;
    for (std::size_t i = 1; i < ages.size(); ++i)
      waits.push_back(seconds_until(now - ages[i]) - seconds_until(now - ages[i - 1]));
    return waits;
  }

 private:
  struct Mark {
    Time time;
    double waited;  ///< seconds until then
  };

  static constexpr std::size_t kMostMarks = 4096;
  static constexpr Duration kResolution = std::chrono::milliseconds(5);
  /// A shorter period would show mostly how the ranks were scheduled.
  static constexpr Duration kShortestPeriod = std::chrono::milliseconds(200);
  /// Calls that overlap stay in one period for so long. A receive may be pending for ever.
  static constexpr Duration kLongestOverlap = std::chrono::seconds(5);

  static double in_seconds(Duration time) noexcept {
    return std::chrono::duration<double>(time).count();
  }

  static void end_period(std::vector<Time>& ends, Time now) noexcept {
    if (!ends.empty() && now - ends.back() < kShortestPeriod) return;
    if (ends.size() > kPeriods) ends.erase(ends.begin());
    ends.push_back(now);
  }

  /// Returns false also if the calls have gone on without steps, as in an evaluation.
  bool counts_steps() const noexcept {
    Duration longest{0};
    for (std::size_t i = 1; i < step_ends_.size(); ++i)
      longest = std::max(longest, step_ends_[i] - step_ends_[i - 1]);
    return step_ends_.size() > 1 && last_end_ - step_ends_.back() <= 3 * longest;
  }

  /// Notes that waiting begins or ends.
  void mark(Time now) noexcept {
    Mark next{now, 0};
    if (!marks_.empty())
      next.waited =
          marks_.back().waited + (pending_ > 0 ? in_seconds(now - marks_.back().time) : 0);
    if (marks_.size() > 1 && now - marks_[marks_.size() - 2].time < kResolution) marks_.pop_back();
    if (marks_.size() == kMostMarks) {  // Every second mark of the older half goes.
      for (std::size_t i = 1; i < kMostMarks / 4; ++i) marks_[i] = marks_[2 * i];
      marks_.erase(marks_.begin() + kMostMarks / 4, marks_.begin() + kMostMarks / 2);
    }
    marks_.push_back(next);
  }

  std::vector<Mark> marks_;
  std::vector<Time> step_ends_, call_ends_;
  std::size_t pending_ = 0;
  std::uint64_t steps_ = 0;
  Time last_end_;
};

}  // namespace tersum::runtime
