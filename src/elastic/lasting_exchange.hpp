// LastingExchange: a gradient exchange whose compressors' state and counters outlast its communicators.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "src/elastic/crew.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum::elastic {

/// It works on a copy of all gradients in one buffer, so that a step can be repeated, and its result
/// be handed on.
class LastingExchange {
 public:
  /// Error InvalidArgument or Unsupported for what it cannot take. `alone` has one rank.
  LastingExchange(const Communicator& alone, std::vector<Gradient> gradients,
                  ExchangeOptions options);

  std::size_t gradients() const noexcept { return gradients_.size(); }
  const Gradient& gradient(std::size_t index) const { return gradients_[index]; }
  /// Of the buffer, which ends with the number of its step.
  std::size_t bytes() const noexcept { return offsets_.back() + sizeof(step_); }
  /// Equal where gradients and options are.
  std::uint64_t hash() const noexcept { return hash_; }

  /// Collective. `step`: how many results it has had in the job. All ranks get the common state
  /// of the compressors. After an Error nothing is lost, and it may be called again.
  void open(const Communicator& communicator, std::uint64_t step);
  /// Keeps the residuals, and returns the communicator, if it is open. `result`: another rank's, of
  /// the step that has failed here; empty if that step is repeated, or there is none.
  Communicator close(std::span<const std::byte> result);

  /// What is submitted from now on is the sum of so many gradients.
  void set_weight(std::uint64_t weight) noexcept { weight_ = weight; }
  /// Copies a gradient into the buffer, and starts its exchange. Null: this rank has none.
  void submit(std::size_t index, const void* data, std::span<std::byte> buffer);
  /// Returns when the buffer has the result.
  void finish(const Crew& crew);
  /// Ends what is pending. Nothing touches the buffer afterwards.
  void abandon();
  /// data = a gradient of the result. `factor`: the number of ranks over that of their gradients.
  void deliver(std::size_t index, std::span<const std::byte> result, double factor,
               void* data) const;

  /// Between steps, while it is open.
  std::vector<std::byte> residuals() const { return state_->save(); }
  /// They count from the next open() on.
  void inherit(std::vector<std::byte> residuals) { saved_.push_back(std::move(residuals)); }
  /// Between steps, also while it is closed.
  void scale_residuals(double factor);
  /// As close(), but the residuals are lost.
  Communicator drop() noexcept;

  void count(ExchangeStatistics& sum) const;

 private:
  std::size_t bytes_of(std::size_t index) const;
  void copy_scaled(std::size_t index, const void* from, double factor, void* to) const;
  /// With +ef21 the result is the mean of what the ranks remember, which no single step's zeros or
  /// sums replace. So each rank submits the like of one gradient, and the result needs no factor.
  bool is_mean_of_estimates(std::size_t index, std::uint64_t step) const {
    return step >= first_step_with_estimates_[index];
  }

  std::vector<Gradient> gradients_;
  ExchangeOptions options_;
  std::vector<std::size_t> offsets_{0};
  std::vector<std::uint64_t> first_step_with_estimates_;
  std::uint64_t hash_ = 0, step_ = 0, weight_ = 1;

  Communicator communicator_;
  std::shared_ptr<ExchangeState> state_;
  std::vector<Work> works_;
  std::vector<std::vector<std::byte>> saved_;  ///< what `state_` lacks; this rank's own first
  double saved_factor_ = 1;
  ExchangeStatistics earlier_;
};

}  // namespace tersum::elastic
