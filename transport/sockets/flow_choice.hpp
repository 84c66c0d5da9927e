// Whether one flow to a near peer is better than all. Pure and deterministic.
#pragma once

#include <algorithm>
#include <cstddef>

namespace tersum::transport {

/// On a slow link many flows overflow the queue. Each has too few packets in flight to notice a loss
/// before its timer does, and that takes 200 ms. The main connection loses its packets too.
///
/// So a slow link gets one flow. But a limit for each flow can look like a slow link, so the choice
/// holds only while that flow is about as fast as all of them were.
class FlowChoice {
 public:
  /// With fewer busy flows than this, their rate says little about what all could carry.
  static constexpr std::size_t kTellingFlows = 3;

  bool is_one() const noexcept { return is_one_; }
  /// Of the link in bytes per second, as far as it is known.
  double rate() const noexcept { return std::max(rate_of_all_, last_rate_); }

  /// So many bytes have arrived in so many seconds of the link's time. `is_spread`: kTellingFlows
  /// or more had bytes in flight.
  void count(std::size_t bytes, double seconds, bool is_spread) noexcept {
    if (!is_one_ && !is_spread) return;
    bytes_ += static_cast<double>(bytes);
    seconds_ += seconds;
    if (bytes_ < (is_one_ ? kBytesOfOne : bytes_of_all_)) return;
    last_rate_ = bytes_ / seconds_;
    bytes_ = seconds_ = 0;
    if (is_one_) return judge(last_rate_);
    rate_of_all_ = last_rate_;
    is_one_ = last_rate_ < kSlowBytesPerSecond;
    samples_ = 0;
  }

 private:
  /// 200 Mbit/s. A faster link's queue of 20 ms holds most of what the flows have in flight.
  static constexpr double kSlowBytesPerSecond = 25e6;
  /// The lengths of samples. That of all flows grows with every try of one flow that fails.
  static constexpr double kFirstBytesOfAll = 1 << 20, kBytesOfOne = 2 << 20, kBackOff = 16;
  static constexpr double kLeastShare = 0.7;
  /// After so many samples of one flow all are measured again, since a link's rate changes.
  static constexpr int kMostSamples = 128;

  void judge(double rate_of_one) noexcept {
    const bool has_failed = rate_of_one < kLeastShare * rate_of_all_;
    // A link that has slowed down later is no reason to try less often.
    bytes_of_all_ = has_failed && samples_ == 0 ? kBackOff * bytes_of_all_ : kFirstBytesOfAll;
    is_one_ = !has_failed && rate_of_one < 2 * kSlowBytesPerSecond && ++samples_ < kMostSamples;
  }

  bool is_one_ = false;
  double bytes_ = 0, seconds_ = 0;  // of the present sample
  double bytes_of_all_ = kFirstBytesOfAll, rate_of_all_ = 0, last_rate_ = 0;
  int samples_ = 0;
};

}  // namespace tersum::transport
