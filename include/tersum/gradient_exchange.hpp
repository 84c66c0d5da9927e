// GradientExchange: averages the gradients of a training loop. Register them once, submit each as
// soon as the backward pass has it, and wait for each just before the next forward pass needs it.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/communicator.hpp"
#include "tersum/exchange/checkpoint.hpp"
#include "tersum/exchange/gradient.hpp"
#include "tersum/exchange/options.hpp"

namespace tersum {

class CurrentExchange;
class KeptExchange;

/// Exchanges the gradients of one model, step by step. A handle that is cheap to copy.
///
/// A step: submit() every gradient once, in any order, from any thread; wait() for each where it is
/// needed; then commit(). The first submit() after the last one of a step commits by itself: nobody
/// has to wait in between. What it hands over is exchanged when the step before has ended.
///
/// A step whose result has an infinity or a NaN changes no residual, on any rank: a program that
/// skips such a step, as gradient scalers do, goes on as if it had not been.
///
/// A checkpoint of a compressed run has two parts: the model, and save() of every rank. save()
/// holds what error feedback still owes. Without it training goes on, but that rest is lost.
class GradientExchange {
 public:
  /// All ranks must make it, with equal gradients and options; a difference is Error Mismatch.
  /// Error InvalidArgument names the wrong gradient or option, OutOfMemory the gradient without
  /// room.
  GradientExchange(Communicator communicator, std::vector<Gradient> gradients,
                   const ExchangeOptions& options = {});
  /// An exchange without a plan, which replan() gives it. Steps are Error InvalidState until then.
  GradientExchange();

  /// Hands gradient `key` over. When the Work is done, `data` holds the average (or sum) over all
  /// ranks; if it fails, `data` is unchanged. Leave the memory alone until then. Never blocks, but for
  /// two steps with TERSUM_PLAN=auto: until all ranks have come to them.
  ///
  /// GPU memory is read once the present work of `stream` is done. Error InvalidArgument if type or
  /// number of the elements are not as registered.
  Work submit(std::string_view key, Elements data, Stream stream = {});
  /// The same by the gradient's index in the constructor's list.
  Work submit(std::size_t index, Elements data, Stream stream = {});
  /// The same without checks: data[count] must be as registered.
  Work submit(std::string_view key, void* data, Stream stream = {});
  Work submit(std::size_t index, void* data, Stream stream = {});
  /// Hands several gradients over at once. The Work is done when all of them are; wait(key) waits
  /// for one. All are in host memory, or all on the GPU. Error, and none is handed over, if one of
  /// them is refused.
  Work submit(std::span<const Submission> bucket, Stream stream = {});
  /// The same for a pointer to floats: only the type is checked.
  template <class Key, class T>
  requires(is_floating(kDTypeOf<T>)) Work submit(Key key, T* data, Stream stream = {}) {
    return submit(key, Elements(data), stream);
  }

  /// Says that the gradients which have not been submitted have no values in this step: parameters
  /// that were not used. All ranks must skip the same ones, or the step ends with Error Mismatch.
  /// A residual waits for its parameter's next gradient. Never blocks.
  void skip_rest();
  /// While this is on, the gradients in flight neither time out nor warn of a stall. It is for those
  /// that are sent on a guess, which other ranks may not share. Turn it off before you wait for them.
  void hold_deadlines(bool is_held);

  /// From now on, submitted gradients are encoded at once, and their payloads wait in host memory
  /// for the link. The caller bounds that memory. Results are bitwise identical. Call it between
  /// steps, on all ranks.
  ///
  /// Returns false, and changes nothing, unless the exchange is in place, spans hosts, quantises
  /// without state, and all its gradients have an owner and are not relayed.
  bool let_payloads_wait();
  /// Asks for the memory of a gradient that has been submitted in this step. The caller may free it
  /// when the Work is done. If waiting() then says that the gradient lacks memory, call
  /// give_memory() before you wait for it. Otherwise the result, if this rank gets one, is already
  /// in the old memory. Never blocks, and only this rank needs to call it.
  Work set_aside(std::size_t index);
  /// Returns how far a gradient is whose Work of set_aside() is done.
  WaitingGradient waiting(std::size_t index) const;
  /// Gives a gradient that lacks memory the place for its result, as submit() would. Never blocks.
  /// Error InvalidState unless the Work of set_aside() is done.
  void give_memory(std::size_t index, void* data, Stream stream = {});

  /// Waits for one gradient of this step and throws its Error. InvalidState if it was not
  /// submitted. Timeout as in Work::wait().
  void wait(std::string_view key);
  void wait(std::size_t index);
  /// Waits for all that was submitted in this step, and throws the first Error. Timeout as above.
  void wait_all();

  /// Ends the step: waits for pending gradients, then keeps the residuals of error feedback. Throws
  /// if a gradient failed; call rollback() then.
  void commit();
  /// Discards the step: ends pending gradients, then restores the residuals from before. All ranks
  /// must discard the same step.
  void rollback();
  /// As commit(), but these gradients keep their state from before the step, on all ranks.
  void commit_without(std::span<const std::size_t> gradients);

  /// Says that the program has used the results of all steps so far. If it throws later ones away,
  /// rollback() undoes one open step, and load_copy() any number.
  void mark();
  /// Says that only of these gradients in the open step. save_committed() and fetch() then include
  /// that step for them, after which it cannot be undone for them. Never blocks.
  void mark_only(std::span<const std::size_t> gradients);
  /// While this is on, a commit that would overwrite the marked state copies it to host memory first.
  void keep_copy(bool is_on);
  /// Returns to that copy, on all ranks, and may block as load() does. Error InvalidState without one.
  void load_copy();
  /// Never blocks.
  ExchangeProgress progress() const;

  /// Says by which factor the loss of the next steps is multiplied. Call it on all ranks, before a
  /// step's first submit(). If the factor has changed, it commits, and rescales all state. A factor
  /// that is not positive and finite is ignored.
  void set_loss_scale(double scale);
  /// The scale that the state has, which a checkpoint needs too. Nothing until the first
  /// set_loss_scale(), and after load(): report the stored scale then.
  std::optional<double> loss_scale() const;

  /// Whether a compressor keeps values from step to step, so that each result must be applied once.
  bool remembers() const;
  /// False if a compressor's state defines the update, as that of dgc, of demo, or a momentum that the
  /// optimizer leaves to the compressor.
  bool can_drop_state() const;
  /// For loops that do not apply each result exactly once, where error feedback is wrong. It commits,
  /// and from then on an unbiased codec goes on without it. Other gradients that had state travel in 8
  /// bits, or uncompressed if their spec was finer. Collective, blocks.
  /// Error InvalidState unless can_drop_state().
  void drop_state();
  /// After that: returns what to add to the gradient in the next applied update, or nothing. Ask again
  /// for the update after it, or a momentum would amplify the first addend. It is in fp32, has the
  /// loss scale of drop_state(), and exists on the ranks that get the gradient's result.
  std::vector<float> take_owed(std::size_t index);

  /// The compressors' states and the step number of this rank, for a checkpoint. Call it between
  /// steps.
  std::vector<std::byte> save() const;
  /// As save() before the current step, or the copy of keep_copy(). It leaves that step alone.
  std::vector<std::byte> save_committed() const;
  /// Copies the last committed velocity of a gradient whose momentum is undone to `values` in host
  /// memory, in the gradient's dtype. It is equal on all ranks, and no part of save().
  void get_velocity(std::size_t index, void* values) const;
  /// Overwrites it by such `values`, or by zeros for null. Call it after load(), which sets it to zero.
  void set_velocity(std::size_t index, const void* values);
  /// Lets rank 0 call fetch() for this plan. Blocks until all ranks have called it.
  void offer_state();
  /// Returns what this rank should write to a checkpoint: its own committed state, and on rank 0 also
  /// those of the others, which make no call for that. exchange/c_fetch.h has the details.
  SavedStates fetch(const FetchOptions& options = {}) const;
  /// Does what finish_fetching() does, for this exchange alone.
  void withdraw_state(std::chrono::milliseconds linger);
  /// Restores what save() gave on the same rank. Call it between steps. Error InvalidArgument if the
  /// bytes do not fit.
  ///
  /// Gradients are known by their names. So priorities, compressors and sizes of slices may be
  /// others now. Gradients that are new or have another size begin without residuals, and a line names
  /// what is left out. With the same plan the run goes on with the same bits.
  ///
  /// Where hosts keep the residuals (ExchangeOptions::residuals_by_host, or several GPUs in each of
  /// several hosts), it blocks until all ranks have called it.
  void load(std::span<const std::byte> bytes);
  /// The same from what all ranks have saved, in any order; now there may be more ranks or fewer.
  /// Nothing of what is owed is lost: each rank takes on the average.
  void load(std::span<const std::span<const std::byte>> all);
  /// For jobs that ranks leave and join: what this process has saved, in a job of whatever size, as
  /// whatever rank. Call it before the first step. What the ranks owed that have left is lost. With
  /// ExchangeOptions::residuals_by_host all ranks call it, and a newcomer gives no bytes.
  void take_over(std::span<const std::byte> bytes);
  /// This rank's residuals become these, and those of other gradients zero. Compressors without
  /// error feedback take none. Otherwise as load(); the step's number stays.
  void set_residuals(std::span<const Residual> residuals);
  /// Drops all that compressors remember, and counts the steps from 0. Between steps, on all ranks.
  void reset();
  /// Multiplies all that is owed, and the velocities. Call it between steps, on all ranks. Error
  /// InvalidArgument unless `factor` is positive.
  void scale_residuals(double factor);
  /// False if no compressor remembers anything. A checkpoint then needs no save(): with set_step() the
  /// run goes on with the same bits.
  bool has_state() const;
  /// Sets the next step's number, for random draws and warm-ups. Between steps, alike on all ranks.
  void set_step(std::uint64_t step);

  // What outlives a plan. Meanwhile no other thread may use the exchange, except for statistics().

  /// release(), then a new plan as the constructor makes it, and restore() unless `restores` is false.
  /// Counters, the loss scale and drop_state() carry over too.
  void replan(Communicator communicator, std::vector<Gradient> gradients,
              const ExchangeOptions& options = {}, bool restores = true);
  /// Commits, keeps the state in host memory until the next submit(), and frees the plan. If the state
  /// is offered, it first waits for rank 0 as withdraw_state() does.
  void release(std::chrono::milliseconds linger = std::chrono::minutes(1));
  /// Frees the plan with its state, and returns when nothing uses the gradients in flight any more.
  void close();
  /// Keeps copies of results of save(), in place of what release() has kept: this rank's alone, or
  /// those of all ranks.
  void keep(std::span<const std::span<const std::byte>> saved);
  /// What release() or keep() has kept.
  const std::vector<std::vector<std::byte>>& kept() const noexcept;
  /// Gives the plan what is kept, by load() or with `takes_over` by take_over(). Any rescaling since
  /// then is applied again.
  void restore(bool takes_over = false);
  /// Drops what is kept. The next plan starts without state, unless this one is used again.
  void forget();

  /// Spec of the compressor that a gradient has got, with all parameters.
  std::string compressor(std::size_t index) const;
  /// Momentum that this compressor applies to the gradient. If it is not 0, the optimizer must not
  /// apply its own.
  double momentum(std::size_t index) const;
  /// What travels together, in which order.
  std::vector<SliceReport> plan() const;
  /// Equal on all ranks, and for equal gradients and options.
  std::uint64_t plan_hash() const;
  ExchangeStatistics statistics() const;
  /// For the library's own use.
  const std::shared_ptr<CurrentExchange>& state() const;

 private:
  std::shared_ptr<KeptExchange> exchange_;
};

}  // namespace tersum
