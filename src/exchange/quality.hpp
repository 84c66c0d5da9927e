// Measures what compression does to the gradients: its noise, and for the metrics the residuals.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "src/base/counters.hpp"
#include "src/exchange/exchange_plan.hpp"

namespace tersum {

/// In a sweep over the parameters it copies 4,096 elements of each, and compresses them once more in
/// the next step. So only those leave a GPU. Sweeps follow the number of the round and no clock, so
/// that a job's bytes repeat. One thread at a time.
class QualitySampler {
 public:
  /// Null if there is nothing to measure. `log` gets the lines about harmed parameters, if given.
  static std::unique_ptr<QualitySampler> make(const ExchangePlan& plan, ExchangeMemory& memory,
                                              QualityRecord& record, bool has_metrics,
                                              const Logger* log);

  /// Before the gradients are handed to the engine. Does not wait for a GPU.
  void take(std::uint64_t round, std::span<const Submission> bucket, Stream stream);

  /// True if it has samples of a round before this one.
  bool has_samples(std::uint64_t round) const noexcept { return !turn_.empty() && round_ < round; }
  /// True if evaluate() will read the committed states, too.
  bool wants_residuals() const noexcept { return has_metrics_ && Clock::now() >= residuals_due_; }
  /// When that round is over.
  void evaluate(bool with_residuals);

 private:
  using Clock = std::chrono::steady_clock;
  /// Elements of a parameter in one gradient. `columns` is 0 unless the method scales them.
  struct Run : Matrix {
    std::size_t gradient = 0;
  };
  struct Parameter {
    std::string name;
    std::vector<Run> runs;
    /// Each sampled element adds 1 to these two, in the ratio of its squared error and its square.
    double noise = 0, signal = 0;
  };
  struct Sample {
    Parameter* parameter = nullptr;
    const Run* run = nullptr;
    std::byte* room = nullptr;
    std::size_t count = 0;  ///< 0: not taken
    std::uint32_t columns = 0;
  };

  QualitySampler(const ExchangePlan& plan, ExchangeMemory& memory, QualityRecord& record,
                 bool has_metrics, const Logger* log);
  void add_runs(std::size_t gradient, std::unordered_map<std::string, std::size_t>& places);
  void begin_turn(std::uint64_t round);
  void copy(Sample& sample, const std::byte* gradient, Stream stream);
  void add_noise(const Sample& sample) const;
  void report(const Sample& sample) const;
  void record_residuals();

  const ExchangePlan& plan_;
  ExchangeMemory& memory_;
  QualityRecord& record_;
  const bool has_metrics_;
  const Logger* const log_;
  std::vector<Parameter> parameters_;
  std::vector<std::byte> own_room_;
  std::byte* room_ = nullptr;  // pinned, if gradients are on a GPU
  std::size_t sample_bytes_ = 0;
  std::size_t next_ = 0;  // in parameters_
  std::vector<Sample> turn_;
  std::uint64_t sweeps_ = 0, next_sweep_ = 0;
  std::uint64_t round_ = 0, last_seen_ = ~std::uint64_t{0};
  std::size_t next_residual_ = 0;
  Clock::time_point residuals_due_{};
};

}  // namespace tersum
