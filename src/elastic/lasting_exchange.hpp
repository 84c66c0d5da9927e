// LastingExchange: a gradient exchange whose compressors' state and counters outlast its communicators.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "src/elastic/crew.hpp"
#include "src/elastic/step_buffer.hpp"
#include "src/exchange/exchange_state.hpp"
#include "src/fetch/residuals.hpp"

namespace tersum::elastic {

/// It works on a copy of all gradients in one buffer, so that a step can be repeated, and its result
/// be handed on. Gradients on a GPU stay there, unless a step is out of the ordinary.
class LastingExchange {
 public:
  /// Error InvalidArgument or Unsupported for what it cannot take. `alone` has one rank.
  LastingExchange(const Communicator& alone, std::vector<Gradient> gradients,
                  ExchangeOptions options);

  std::size_t gradients() const noexcept { return gradients_.size(); }
  const Gradient& gradient(std::size_t index) const { return gradients_[index]; }
  /// Whether the program has that gradient on the GPU.
  bool is_on_device(std::size_t index) const { return parts_[index].is_on_device; }
  /// That the gradient's compressor applies.
  double momentum(std::size_t index) const { return parts_[index].momentum; }
  /// Of the buffer.
  std::size_t bytes() const noexcept { return bytes_; }
  /// Equal where gradients and options are.
  std::uint64_t hash() const noexcept { return hash_; }
  bool has_state() const noexcept { return has_state_; }

  /// Makes room in a buffer for a step.
  void fit(StepBuffer& buffer) const;
  /// All bytes of a buffer.
  std::vector<std::byte> on_host(const StepBuffer& buffer) const;
  /// Where the CPU can read a gradient: in `copy`, if that is needed. Null if there is none.
  const void* on_host(std::size_t index, const Submitted& given,
                      std::vector<std::byte>& copy) const;

  /// Collective. `step`: how many results it has had in the job. All ranks get the common state
  /// of the compressors. After an Error nothing is lost, and it may be called again.
  void open(Communicator communicator, std::uint64_t step);
  /// Keeps the residuals, and returns the communicator, if it is open. `result`: another rank's, of
  /// the step that has failed here; empty if that step is repeated, or there is none.
  Communicator close(std::span<const std::byte> result);

  /// What is submitted from now on is the sum of so many gradients.
  void set_weight(std::uint64_t weight) noexcept { weight_ = weight; }
  /// Copies a gradient into the buffer, and starts its exchange.
  void submit(std::size_t index, const Submitted& given, StepBuffer& buffer);
  /// Returns when the buffer has the result.
  void await(const Crew& crew) const;
  /// After that: the step counts.
  void commit();
  /// Ends what is pending. Nothing touches the buffer afterwards.
  void abandon();
  /// Gives all gradients their result. `factor`: the number of ranks over that of their gradients.
  void deliver(const StepBuffer& result, double factor,
               std::span<const std::optional<Submitted>> all,
               runtime::Velocities& velocities) const;

  /// Between steps. Empty if it has never been open, or has been dropped.
  std::vector<std::byte> residuals() const;
  /// Between steps, on rank 0: what residuals() gives on each of the other ranks, which make no call
  /// for that. Empty elsewhere, without state, or unless all can be had.
  std::vector<std::vector<std::byte>> fetch() const;
  /// They count from the next open() on.
  void inherit(std::vector<std::byte> residuals) { saved_.push_back(std::move(residuals)); }
  /// Between steps, while it is open: its residuals become these. False if they are not just those
  /// of this rank: it must then be opened anew before its next step.
  bool load(std::span<const std::span<const std::byte>> saved);
  /// Between steps, also while it is closed.
  void scale_residuals(double factor);
  /// As close(), but the residuals are lost.
  Communicator drop() noexcept;

  void count(ExchangeStatistics& sum) const;

 private:
  struct Part {
    std::size_t offset = 0, bytes = 0;
    std::uint64_t first_step_with_estimates = 0;
    double momentum = 0;
    bool is_on_device = false;  ///< in the program
  };

  /// Ends the thread that answers rank 0, which would keep the communicator alive.
  struct Withdraw {
    void operator()(tersum::fetch::Residuals* offered) const noexcept {
      offered->close({});
      delete offered;
    }
  };

  void lay_out();
  /// The GPU is this thread's current one while the result lives.
  std::shared_ptr<void> on_its_device() const;
  /// `from` times `factor`, in host memory.
  std::vector<std::byte> scaled(std::size_t index, const Submitted& from, double factor) const;
  /// With +ef21 the result is the mean of what the ranks remember, which no single step's zeros or
  /// sums replace. So each rank submits the like of one gradient, and the result needs no factor.
  bool is_mean_of_estimates(std::size_t index, std::uint64_t step) const {
    return step >= parts_[index].first_step_with_estimates;
  }

  std::vector<Gradient> gradients_;  ///< with the memory in which they are compressed
  ExchangeOptions options_;
  std::vector<Part> parts_;
  std::size_t host_bytes_ = 0;  ///< of the buffer. They end with the number of its step
  std::size_t bytes_ = 0;
  std::unique_ptr<sync::ModelMemory> device_;  ///< null without gradients on a GPU
  std::uint64_t hash_ = 0, step_ = 0, weight_ = 1;
  bool has_state_ = false;

  Communicator communicator_;
  std::shared_ptr<ExchangeState> state_;
  std::unique_ptr<tersum::fetch::Residuals, Withdraw> offered_;
  std::vector<Work> works_;
  std::vector<Stream> streams_;                ///< that have copied into the buffer in this step
  std::vector<std::vector<std::byte>> saved_;  ///< what `state_` lacks; this rank's own first
  double saved_factor_ = 1;
  ExchangeStatistics earlier_;
};

}  // namespace tersum::elastic
