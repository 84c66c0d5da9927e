// The object behind a GradientExchange: its present plan, and all that outlives a step or a plan.
#pragma once

#include <atomic>
#include <chrono>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "src/exchange/states/dropping.hpp"
#include "src/fetch/residuals.hpp"
#include "src/planner/current_exchange.hpp"

namespace tersum {

/// tersum/gradient_exchange.hpp describes its calls, and which of them any thread may make.
class KeptExchange {
 public:
  using Bytes = std::vector<std::byte>;
  using Views = std::span<const std::span<const std::byte>>;

  /// Error InvalidState without a plan.
  const std::shared_ptr<CurrentExchange>& current() const;
  /// The same, for what needs the engine, or a lock that another thread may have had at a fork.
  std::shared_ptr<ExchangeState> usable() const;
  bool has_state() const noexcept { return current_ && current_->has_state(); }
  ExchangeStatistics statistics() const;

  // Plans.
  void replan(Communicator communicator, std::vector<Gradient> gradients, ExchangeOptions options);
  void release(std::chrono::milliseconds linger);
  void close();
  void keep(Views saved);
  const std::vector<Bytes>& kept() const noexcept { return kept_.states; }
  void restore(bool takes_over);
  void forget();

  // Steps.
  Work submit(std::span<const Submission> bucket, Stream stream);
  void commit();
  void commit_without(std::span<const std::size_t> gradients);
  void rollback();
  void mark();
  void mark_only(std::span<const std::size_t> gradients);
  void keep_copy(bool is_on) noexcept { keeps_copy_ = is_on; }
  void load_copy();
  ExchangeProgress progress() const;

  // State.
  Bytes save() const;
  Bytes save_committed() const;
  void load(Views saved, ExchangeState::Source source);
  void set_residuals(std::span<const Residual> residuals);
  void set_velocity(std::size_t index, const void* values);
  void reset();
  void scale_residuals(double factor);
  void set_loss_scale(double scale);
  std::optional<double> loss_scale() const noexcept { return loss_scale_; }
  bool remembers() const;
  bool can_drop_state() const;
  void drop_state();
  std::vector<float> take_owed(std::size_t index);

  // Whole checkpoints.
  void offer_state();
  SavedStates fetch(const FetchOptions& options) const;
  void withdraw_state(std::chrono::milliseconds linger);

 private:
  /// State in host memory.
  struct Copy {
    std::vector<Bytes> states = {};
    runtime::Velocities::Saved velocities = {};
    double factor = 1;     ///< by which the exchange has been rescaled since
    bool is_read = false;  ///< The program has given the states, and no earlier plan.
  };

  /// The state at mark(), once the exchange has left it.
  struct Marked {
    std::shared_ptr<const tersum::fetch::EarlierState> state = {};  ///< null without a copy
    runtime::Velocities::Saved velocities = {};
    double factor = 1;  ///< by which the exchange has been rescaled since
  };

  bool is_open() const;
  void set_marked(Marked marked);
  /// Returns the state of `marked_` and its factor.
  std::pair<std::shared_ptr<const tersum::fetch::EarlierState>, double> marked_state() const;
  /// Returns the gradients of mark_only(), if that step is still open.
  std::vector<std::size_t> applied() const;
  void copy_before_commit();
  /// Loads states without any effect on what is kept. It marks the result.
  void replace_state(Views saved, ExchangeState::Source source, bool is_read = false);
  void take_over(Views saved, bool is_read);
  /// The plan's own state is newer than what is kept.
  void note_use();

  /// Guards the two copies, and `current_` and `earlier_` against statistics(). Nothing blocks under it.
  mutable std::mutex mutex_;
  std::shared_ptr<CurrentExchange> current_;
  std::unique_ptr<tersum::fetch::Residuals> offered_;  ///< It must go before `current_`.
  ExchangeStatistics earlier_;                         ///< of the plans before
  std::vector<Gradient> gradients_;
  ExchangeOptions options_;
  int rank_ = 0, size_ = 0;  ///< in the last plan

  Copy kept_;
  std::optional<double> loss_scale_;
  bool has_dropped_state_ = false;
  Owed owed_;

  Marked marked_;
  /// The gradients of mark_only(), in the step after `applied_at_` commits.
  std::vector<std::size_t> applied_;
  std::uint64_t applied_at_ = 0;
  std::atomic<bool> keeps_copy_ = false, was_used_ = false;
  std::atomic<bool> has_values_ =
      false;  ///< a gradient has been submitted since the last step ended
  std::atomic<std::uint64_t> unapplied_ = 0;
  static constexpr std::uint64_t kNoStep = ~std::uint64_t{0};
  std::atomic<std::uint64_t> counted_step_ = kNoStep;  ///< the last one that `unapplied_` includes
};

}  // namespace tersum
