// What a rank counts for its operators: tersum-status and the metrics file read it.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <set>
#include <string>

namespace tersum {

/// How well the gradients are compressed, when they were last looked at. Any thread.
class QualityRecord {
 public:
  using ByName = std::map<std::string, double>;

  /// The size of the compressor's error over that of a parameter's gradient, element by element.
  void set_noise(const std::string& parameter, double ratio) {
    const std::lock_guard lock(mutex_);
    noise_[parameter] = ratio;
  }
  ByName noise() const {
    const std::lock_guard lock(mutex_);
    return noise_;
  }

  /// The norm is Euclidean.
  void set_residual_norm(const std::string& gradient, double norm) {
    const std::lock_guard lock(mutex_);
    residual_norms_[gradient] = norm;
  }
  ByName residual_norms() const {
    const std::lock_guard lock(mutex_);
    return residual_norms_;
  }

  /// Returns true once for each of the first few parameters, so that no log is flooded.
  bool may_tell_of(const std::string& parameter) {
    constexpr std::size_t kMostLines = 8;
    const std::lock_guard lock(mutex_);
    return told_.size() < kMostLines && told_.insert(parameter).second;
  }

 private:
  mutable std::mutex mutex_;
  ByName noise_, residual_norms_;
  std::set<std::string> told_;
};

/// Any thread.
class Counters {
 public:
  std::atomic<std::uint64_t> sent_bytes{0};  ///< of all calls and exchanges
  std::atomic<std::uint64_t> failed_calls{0};
  std::atomic<std::uint64_t> step{0};  ///< training steps that are done
  /// What these steps have sent, and what dense fp32 all-reduces would have.
  std::atomic<std::uint64_t> step_bytes{0}, dense_bytes{0};
  QualityRecord quality;

  void count_step(std::uint64_t steps, std::uint64_t sent, std::uint64_t dense) noexcept {
    step = steps;
    step_bytes += sent;
    dense_bytes += dense;
  }
};

}  // namespace tersum
