// The state behind GradientExchange: the caller's side of its steps.
#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include "src/exchange/exchange_rounds.hpp"
#include "src/exchange/quality.hpp"

namespace tersum {

namespace checkpoint {
struct Header;
}

/// Knows which gradients of the step have been submitted, and ends steps. Any thread.
class ExchangeState : public std::enable_shared_from_this<ExchangeState> {
 public:
  /// Collective: compares the plans of all ranks and opens the exchange; blocks. If
  /// `ranks_keep_state`, the GPUs of a host share no residuals. It is in states/fallback.cpp.
  static std::shared_ptr<ExchangeState> open(const Communicator& communicator,
                                             const std::vector<Gradient>& gradients,
                                             const ExchangeOptions& options,
                                             bool ranks_keep_state = false);
  ~ExchangeState() { close(); }

  /// Ends what is pending with Aborted, here and on all ranks that wait for it, and returns when
  /// nothing touches the gradients any more.
  void close() noexcept;

  /// Error InvalidState when the process exits or was forked from the one that has the exchange.
  void require_usable() const { communicator_->session->require_usable(); }

  const ExchangePlan& plan() const noexcept { return *plan_; }
  Communicator communicator() const { return Communicator(communicator_); }
  bool has_state() const noexcept { return plan_->has_state; }
  Work submit(std::span<const Submission> bucket, Stream stream);
  void skip_rest();
  void hold_deadlines(bool is_held) noexcept { rounds_->hold_deadlines(is_held); }
  bool let_payloads_wait();
  Work set_aside(std::size_t index);
  WaitingGradient waiting(std::size_t index) const;
  void give_memory(std::size_t index, void* data, Stream stream);
  void wait(std::size_t index);
  void wait_all();
  void commit();
  void rollback();
  /// Commits the step, but these gradients keep the states that they had before it.
  void commit_without(std::span<const std::size_t> gradients);
  /// Ends what is pending, as rollback() does first, but leaves open whether the step counts.
  void abandon();
  /// After abandon(): the step counts, because another rank has its result. Keeps the residuals
  /// that this rank has made for it. Call rollback() next.
  void keep_abandoned_step();
  /// Between steps, on all ranks: the next step has this number, for warm-ups and random draws.
  void set_step(std::uint64_t step);
  std::vector<std::byte> save();
  /// About the size of what save() gives.
  std::size_t saved_bytes() const;
  /// Where a rank stands since its last commit.
  struct Moment {
    std::uint64_t commits = 0, step = 0;
    double scale = 1;  ///< of the residuals since the last commit
  };
  Moment moment() const;
  /// What save() gives at a moment of any rank, also if this one is in the next step or has scaled
  /// its residuals since. Nothing if it has yet to end a step. Error if it is further ahead.
  /// `applied`: the gradients for which the step after `moment` is committed first, and for good.
  std::optional<std::vector<std::byte>> save_at(const Moment& moment,
                                                std::span<const std::size_t> applied);
  /// What this rank would save now if it had these residuals, and no other state, in another plan.
  std::vector<std::byte> checkpoint_of(std::span<const Residual> residuals) const;
  void reset();
  /// What is loaded: what this rank has saved; or what all have; or, in the job of those that are
  /// left, what each of them has, who do it alone, and what it has inherited. Member: the same,
  /// its own first, of which it also keeps what share_common_state() needs.
  enum class Source { Own, All, Survivor, Member };
  /// `warns`: of residuals whose gradients the plan lacks.
  void load(std::span<const std::span<const std::byte>> saved, Source source, bool warns = true);
  /// Collective, through host memory, before the first step and set_step(). The compressors of all ranks
  /// get the same common state, from those that have loaded theirs as members.
  void share_common_state(Communicator communicator, bool is_member);
  /// The common sum of a gradient with +ef21.
  std::vector<float> common_sum(std::size_t gradient);
  void scale_residuals(double factor);
  ExchangeStatistics statistics() const;
  /// How many steps there have been, if the next submit() begins another one.
  std::optional<std::uint64_t> steps_before_next() const;
  /// Whether all gradients of an uncommitted step have been submitted or skipped.
  bool has_all_gradients() const;
  /// As the last commit has left them. Change them only between steps. Blocks.
  runtime::Velocities& velocities();

 private:
  /// `lack`: the Error OutOfMemory that this rank knows of beforehand, or null.
  static std::shared_ptr<ExchangeState> open_plan(const Communicator& communicator,
                                                  const std::shared_ptr<ExchangePlan>& plan,
                                                  bool ranks_keep_state, std::exception_ptr lack);
  class GradientWork;
  class BucketWork;
  using Works = std::vector<std::shared_ptr<WorkState>>;

  ExchangeState(std::shared_ptr<CommunicatorState> communicator,
                std::shared_ptr<const ExchangePlan> plan, std::shared_ptr<ExchangeMemory> memory,
                std::uint32_t id);

  void check(const Submission& given, Stream stream) const;
  void trace(const char* call, std::span<const Submission> gradients,
             runtime::Clock::time_point begin) const;
  Works submitted() const;

  // With the lock held:
  bool all_submitted_and_done() const;
  void require_between_steps(const char* call) const;
  checkpoint::Header header() const;
  /// The committed states, with the residuals multiplied by `factor`.
  std::vector<std::byte> saved_as(std::uint64_t step, double factor) const;
  void begin_next_step();
  std::string what_is_missing() const;

  // These are in early_waits/works.cpp. `work` is that of `gradient`, and is being waited for.
  std::shared_ptr<WorkState> make_work(std::size_t gradient) const;
  static std::shared_ptr<WorkState> work_of_all(Works parts);
  /// With the lock held: the work is of this step, of which some gradients have not been submitted.
  bool may_lack_companions(std::size_t gradient, const WorkState& work) const;
  /// Has the gradient's incomplete slices split. Returns false if that is put off, because the wait
  /// `has_just_begun` and another thread is submitting.
  bool send_early(std::size_t gradient, const WorkState& work, bool has_just_begun) const;
  /// Returns the names of the unsubmitted gradients that it waits for. Error InvalidState if it cannot
  /// do without some of them, `may_give_up`, and no other thread has ever submitted. Blocks.
  std::string missing_companions(std::size_t gradient, const WorkState& work,
                                 bool may_give_up) const;

  const std::shared_ptr<CommunicatorState> communicator_;
  const std::shared_ptr<const ExchangePlan> plan_;
  const std::shared_ptr<ExchangeMemory> memory_;
  const std::shared_ptr<ExchangeRounds> rounds_;

  mutable std::mutex mutex_;  // guards all below
  Works works_;               ///< of this round, by gradient; null: not submitted
  Works earlier_;             ///< of rounds before, which may still be under way
  std::map<std::size_t, std::shared_ptr<WorkState>> released_;  ///< by set_aside() in this round
  std::unique_ptr<QualitySampler> sampler_;  ///< null if nothing is measured
  std::size_t submitted_count_ = 0;
  std::thread::id submitter_;  ///< of the last gradient
  bool has_several_submitters_ = false;
  std::uint64_t round_ = 0, step_ = 0, committed_steps_ = 0;
  double scale_ = 1;  ///< as in Moment
};

/// What save() does last: the checkpoint gets the check of its bytes, without which load() refuses it.
void seal_checkpoint(std::span<std::byte> checkpoint);

}  // namespace tersum
