// What a rank counts for its operators: tersum-status and the metrics file read it.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <set>
#include <string>

#include "src/base/step_log.hpp"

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
  /// What the training steps have sent, and what dense fp32 all-reduces would have.
  std::atomic<std::uint64_t> step_bytes{0}, dense_bytes{0};
  QualityRecord quality;

  /// Counts a sync method's steps, whose number is exact.
  void count_step(std::uint64_t steps, std::uint64_t sent, std::uint64_t dense) noexcept {
    sync_steps_ = steps;
    count_exchange(steps, sent, dense);
  }
  /// Counts an exchange of gradients, of which an optimizer step may have several.
  void count_exchange(std::uint64_t exchanges, std::uint64_t sent, std::uint64_t dense) noexcept {
    exchanges_ = exchanges;
    step_bytes += sent;
    dense_bytes += dense;
  }

  /// Returns the completed optimizer steps, or the exchanges if no front end reports steps.
  std::uint64_t steps() const noexcept {
    if (const std::uint64_t steps = sync_steps_; steps > 0) return steps;
    const StepLog& log = StepLog::of_process();
    return log.completed() > steps_before_ ? log.completed() : exchanges_.load();
  }

 private:
  std::atomic<std::uint64_t> sync_steps_{0}, exchanges_{0};
  const std::uint64_t steps_before_ = StepLog::of_process().completed();
};

}  // namespace tersum
