// Averaging: how the values of all ranks meet in a sync round, in a fixed group or in an elastic job.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "tersum/gradient_exchange.hpp"

namespace tersum::sync {

inline constexpr const char* kTwoOuterMomenta =
    "both the compressor and the outer optimizer of the sync method apply momentum, which learns "
    "badly: give the method outer=sgd, or take a compressor without momentum";

class Averaging {
 public:
  virtual ~Averaging() = default;

  /// Starts to average all values in place. `memory`: the share of the residuals that stays.
  virtual void start(std::span<const Submission> all, double memory, Stream stream) = 0;
  /// Returns when the values are the average. May be called again.
  virtual void arrive() = 0;
  /// Of how many ranks that average is.
  virtual int ranks() const = 0;

  /// What belongs into ModelSync::save(), between rounds.
  virtual std::vector<std::byte> save() = 0;
  virtual void load(std::span<const std::byte> bytes) = 0;
  /// Drops the residuals, on all ranks. An elastic job agrees on its state in another way.
  virtual void reset() {}
  virtual std::uint64_t sent_bytes() const = 0;
};

using MakeAveraging =
    std::function<std::unique_ptr<Averaging>(std::vector<Gradient>, const ExchangeOptions&)>;

}  // namespace tersum::sync
