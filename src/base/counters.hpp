// What a rank counts for its operators: tersum-status and the metrics file read it.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <string>

namespace tersum {

/// How well one gradient is compressed, when it was last looked at.
struct GradientQuality {
  std::optional<double> error;          ///< |x - C(x)| / |x| of a sample
  std::optional<double> residual_norm;  ///< Euclidean
};

/// Any thread.
class Counters {
 public:
  std::atomic<std::uint64_t> sent_bytes{0};  ///< of all calls and exchanges
  std::atomic<std::uint64_t> failed_calls{0};
  std::atomic<std::uint64_t> step{0};  ///< training steps that are done
  /// What these steps have sent, and what dense fp32 all-reduces would have.
  std::atomic<std::uint64_t> step_bytes{0}, dense_bytes{0};

  void count_step(std::uint64_t steps, std::uint64_t sent, std::uint64_t dense) noexcept {
    step = steps;
    step_bytes += sent;
    dense_bytes += dense;
  }

  void set_quality(const std::string& gradient, const GradientQuality& quality) {
    const std::lock_guard lock(mutex_);
    qualities_[gradient] = quality;
  }
  std::map<std::string, GradientQuality> qualities() const {
    const std::lock_guard lock(mutex_);
    return qualities_;
  }

 private:
  mutable std::mutex mutex_;
  std::map<std::string, GradientQuality> qualities_;
};

}  // namespace tersum
