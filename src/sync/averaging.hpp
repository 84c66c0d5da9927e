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

/// After ranks have loaded states of different steps of `exchange`. Those that are current keep their
/// residuals. The others drop theirs, which a later step has sent. Collective.
void align(Communicator communicator, GradientExchange& exchange, bool is_current);

class Averaging {
 public:
  virtual ~Averaging() = default;

  /// Starts to average all values in place. `memory`: the share of the residuals that stays.
  virtual void start(std::span<const Submission> all, double memory, Stream stream) = 0;
  /// Returns when the values are the average. May be called again. If this or start() throws, the
  /// residuals are those from before start().
  virtual void arrive() = 0;
  /// Of how many ranks that average is.
  virtual int ranks() const = 0;

  /// What belongs into ModelSync::save(), between rounds.
  virtual std::vector<std::byte> save() = 0;
  virtual void load(std::span<const std::byte> bytes) = 0;
  /// As align(). An elastic job agrees on its state in another way.
  virtual void align(bool /*is_current*/) {}
  virtual std::uint64_t sent_bytes() const = 0;
};

using MakeAveraging =
    std::function<std::unique_ptr<Averaging>(std::vector<Gradient>, const ExchangeOptions&)>;

/// Averages by `exchange`, among the ranks of its communicator.
std::unique_ptr<Averaging> make_group_averaging(Communicator communicator,
                                                GradientExchange exchange);

}  // namespace tersum::sync
