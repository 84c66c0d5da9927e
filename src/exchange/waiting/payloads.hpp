// Keeps track of the payloads that wait in host memory, and of the results that have no memory yet.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "src/exchange/exchange_plan.hpp"

namespace tersum {

/// Does the accounting of one round for GradientExchange::let_payloads_wait(), on the engine's thread.
///
/// An owner decodes a bucket when all its payloads have arrived and all its gradients have memory.
/// So a gradient can be set aside until its result is about to be whole, and never holds half of it.
class WaitingPayloads {
 public:
  using Slices = std::span<const std::uint32_t>;

  /// Returns whether payloads can wait with this plan, and are smaller than the gradients.
  static bool suit(const ExchangePlan& plan);

  /// `plan` outlives it.
  explicit WaitingPayloads(const ExchangePlan& plan);

  void begin_round();

  /// Notes that the slice has encoded its gradients.
  void on_read(std::uint32_t slice);
  /// Notes that the slice needs no more messages. Returns the slices that may now be decoded.
  Slices on_arrived(std::uint32_t slice);

  /// Completes `released` once nothing uses the gradient's memory, unless its result is on its way
  /// there. Then the end of the gradient has to complete it.
  void set_aside(std::size_t gradient, std::shared_ptr<WorkState> released);
  /// Notes that the gradient has memory again. Returns the slices that may now be decoded.
  Slices on_memory(std::size_t gradient);

  /// Returns whether no slice of the gradient's bucket needs more messages. A gradient does not end
  /// before that, or its sender could block its engine while the owner still waits for the rest.
  bool has_arrived(std::size_t gradient) const;
  /// Returns the slices of this slice's bucket if none of them needs more messages, and else none.
  Slices arrived_with(std::uint32_t slice) const;
  WaitingGradient state(std::size_t gradient) const;
  /// The last time at which a slice has got further. The others queue behind it, and do not stall.
  const runtime::Clock::time_point& moved() const noexcept { return moved_; }

 private:
  struct GradientTrack {
    std::size_t slices_to_read = 0;
    bool lacks_memory = false;
    std::shared_ptr<WorkState> released = {};
  };
  struct BucketTrack {
    std::vector<std::uint32_t> slices;
    std::size_t slices_to_arrive = 0, gradients_without_memory = 0;

    bool is_due() const noexcept { return slices_to_arrive + gradients_without_memory == 0; }
    Slices due() const noexcept { return is_due() ? Slices(slices) : Slices(); }
  };
  enum class Progress : std::uint8_t { Reading, Read, Arrived };

  std::size_t bucket_of(std::size_t gradient) const;

  const ExchangePlan& plan_;
  std::vector<GradientTrack> gradients_;
  std::vector<BucketTrack> buckets_;
  std::vector<Progress> slices_;
  runtime::Clock::time_point moved_{};
};

}  // namespace tersum
