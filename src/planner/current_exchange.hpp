// The exchange behind a GradientExchange. With TERSUM_PLAN=auto it is another one once some steps have
// been seen: the one that tersum-plan would advise.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "src/exchange/exchange_state.hpp"
#include "src/planner/step_clock.hpp"

namespace tersum {

/// Any thread.
class CurrentExchange {
 public:
  /// Collective, blocks.
  CurrentExchange(Communicator communicator, std::vector<Gradient> gradients,
                  const ExchangeOptions& options);
  /// Slices in flight hold an exchange, too, so the end of the last handle must end them.
  ~CurrentExchange();
  CurrentExchange(const CurrentExchange&) = delete;
  CurrentExchange& operator=(const CurrentExchange&) = delete;

  std::shared_ptr<ExchangeState> now() const;

  // As ExchangeState has them.
  Work submit(std::span<const Submission> bucket, Stream stream);
  void load(std::span<const std::span<const std::byte>> saved, ExchangeState::Source source,
            bool warns);
  ExchangeStatistics statistics() const;
  /// With the compressors that were asked for, also while dense steps are watched.
  bool has_state() const noexcept { return has_state_; }

 private:
  struct Planning;

  /// Collective from here on: all ranks are about to begin the same step.
  void begin_step(std::uint64_t steps_before);
  void watch();
  void choose();
  /// `compressor` takes the place of the main one, and "none" that of all.
  void replace(const std::string& compressor);

  const bool may_change_;
  bool has_state_ = false;
  std::atomic<bool> plans_;
  std::mutex planning_mutex_;  // guards planning_
  std::unique_ptr<Planning> planning_;

  mutable std::mutex mutex_;  // guards all below
  std::shared_ptr<ExchangeState> exchange_;
  ExchangeStatistics earlier_;  ///< of exchanges before this one
};

}  // namespace tersum
