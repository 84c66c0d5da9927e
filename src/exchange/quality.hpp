// Measures for the metrics what compression does to the gradients: its error, and the residuals.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "src/base/counters.hpp"
#include "src/exchange/exchange_plan.hpp"

namespace tersum {

/// Now and then it copies a sample of some gradients, and looks at it in the next step. Its pauses
/// are 250 times as long as its work. One thread at a time.
class QualitySampler {
 public:
  /// Null if no gradient is compressed.
  static std::unique_ptr<QualitySampler> make(const ExchangePlan& plan, ExchangeMemory& memory,
                                              Counters& counters);
  QualitySampler(const ExchangePlan& plan, ExchangeMemory& memory, Counters& counters,
                 std::vector<std::size_t> compressed);

  /// Before the gradients are handed to the engine. Does not wait for a GPU.
  void take(std::uint64_t round, std::span<const Submission> bucket, Stream stream);

  /// True if it has samples of a round before this one.
  bool has_samples(std::uint64_t round) const noexcept { return !turn_.empty() && round_ < round; }
  /// When that round is over, and its states are committed.
  void evaluate();

 private:
  using Clock = std::chrono::steady_clock;
  struct Sample {
    std::size_t gradient = 0;
    std::byte* room = nullptr;
    std::size_t count = 0;  ///< 0: not taken
  };

  void begin_turn(std::uint64_t round);
  std::optional<double> error_of(const Sample& sample) const;
  std::optional<double> residual_of(std::size_t gradient) const;

  const ExchangePlan& plan_;
  ExchangeMemory& memory_;
  Counters& counters_;
  const std::vector<std::size_t> compressed_;  // gradients
  std::vector<std::byte> own_room_;
  std::byte* room_ = nullptr;  // pinned, if gradients are on a GPU
  std::size_t next_ = 0;       // in compressed_
  std::vector<Sample> turn_;
  std::uint64_t round_ = 0, last_seen_ = ~std::uint64_t{0};
  Clock::time_point due_{};
};

}  // namespace tersum
