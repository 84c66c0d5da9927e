// GradientExchange: averages the gradients of a training loop. Register them once, submit each as
// soon as the backward pass has it, and wait for each just before the next forward pass needs it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <ranges>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/communicator.hpp"
#include "tersum/exchange/checkpoint.hpp"
#include "tersum/exchange/gradient.hpp"

namespace tersum {

/// A view of elements that knows their type and number. Any span, vector or array of a type of
/// kDTypeOf converts to it.
struct Elements {
  static constexpr std::size_t kUnknown = ~std::size_t{0};

  void* data;
  /// kUnknown if only a pointer was given.
  std::size_t count;
  DType dtype;

  template <class T>
  explicit Elements(T* first, std::size_t number = kUnknown) noexcept
      : data(first), count(number), dtype(kDTypeOf<T>) {
    static_assert(kDTypeOf<T> != DType{0xff}, "these are no elements of tensors: see kDTypeOf");
  }
  /// A temporary that owns its elements does not convert: they are used after the call.
  template <class Range>
  requires std::ranges::borrowed_range<Range> && requires(Range& range) { std::span(range); }
  Elements(Range&& range) noexcept  // NOLINT: meant to convert
      : Elements(std::span(range).data(), std::span(range).size()) {}
};

/// One gradient of a bucket that is handed over.
struct Submission {
  /// Index in the constructor's list.
  std::size_t gradient = 0;
  /// Its elements, as they were registered.
  void* data = nullptr;
};

/// Settings of one exchange. What is not set comes from the communicator's Config.
struct ExchangeOptions {
  std::optional<std::string> compressor;
  std::optional<std::string> compressor_rules;
  std::optional<std::size_t> compress_min_bytes;
  std::optional<std::size_t> bucket_bytes;
  std::optional<std::size_t> slice_bytes;
  std::optional<std::size_t> credit_bytes;
  std::optional<std::string> policy;
  std::optional<std::uint64_t> seed;
  std::optional<std::string> plan;
  /// In place of bucket_bytes: how many gradients each bucket has, from the last in the forward pass to
  /// the first. A bucket's gradients are of one type and compressor. tersum-plan --json knows good ones.
  std::vector<std::size_t> buckets = {};
  /// Average or Sum.
  ReduceOp op = ReduceOp::Average;
  /// Accepts gradients of integer dtypes, which are refused otherwise.
  bool allow_integers = false;
  /// Results are written where the gradients are, without a copy of their own. A gradient whose
  /// exchange fails then holds anything.
  bool in_place = false;
  /// The optimizer's momentum m, of v = m v + g. Compressors with error feedback take it over: see
  /// GradientExchange::momentum().
  double momentum = 0;
  /// False if its rounds are no training steps: tersum-status and the metrics then do not count them.
  bool counts_steps = true;
  /// With sparse compressors that send their own choice of elements, as topk and chunkedtopk do: an
  /// element is averaged over the ranks that have sent it, not over all. Needs Average.
  bool over_senders = false;
  /// The ranks of a host add their gradients up before they compress them, so a link carries one
  /// copy. With this they also do so in host memory where the compressor keeps residuals. These are
  /// then the host's: load() is collective, and take_over() is refused.
  bool residuals_by_host = false;
  /// From three hosts on, with quantisers that keep no state: the other hosts add a gradient up for
  /// its owner, and encode the sum again. The owner receives one payload, which has more noise.
  bool relay_sums = false;
  /// On a single host, the GPUs add up uncompressed gradients with owners. That takes GPU memory.
  bool sums_on_gpus = false;
};

/// Counters since the exchange was made.
struct ExchangeStatistics {
  std::uint64_t steps = 0;
  /// Bytes that this rank has sent.
  std::uint64_t sent_bytes = 0;
  /// Bytes that a dense fp32 all-reduce would have sent: 2 (n-1)/n times 4 bytes an element.
  std::uint64_t dense_bytes = 0;
  std::uint64_t slices = 0;
  /// Slices that started beyond the credit, because another rank had started them.
  std::uint64_t overdrawn_slices = 0;
  /// The part of sent_bytes that has gone to other hosts.
  std::uint64_t link_sent_bytes = 0;
};

/// One slice of the plan: what travels together.
struct SliceReport {
  /// Names of its gradients, comma-separated.
  std::string keys;
  int bucket = 0;
  /// The smallest position of its gradients. 0 is the most urgent.
  int priority = 0;
  /// Size before compression.
  std::size_t bytes = 0;
  /// Spec with all parameters. "none" also where a low-rank method has no matrix to compress.
  std::string compressor;
};

class CurrentExchange;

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

  /// The compressors' states and the step number of this rank, for a checkpoint. Call it between
  /// steps.
  std::vector<std::byte> save() const;
  /// Restores what save() gave on the same rank. Call it between steps. Error InvalidArgument if the
  /// bytes do not fit.
  ///
  /// Gradients are known by their names. So priorities, compressors and sizes of slices may be
  /// others now. Gradients that are new begin without residuals, and what is saved of others is left
  /// out. With the same plan the run goes on with the same bits.
  ///
  /// Where hosts keep the residuals (ExchangeOptions::residuals_by_host, or several GPUs in each of
  /// several hosts), it blocks until all ranks have called it.
  void load(std::span<const std::byte> bytes);
  /// The same from what all ranks have saved, in any order; now there may be more ranks or fewer.
  /// Nothing of what is owed is lost: each rank takes on the average.
  void load(std::span<const std::span<const std::byte>> all);
  /// For jobs that ranks leave and join: what this process has saved, in a job of whatever size, as
  /// whatever rank. Call it before the first step. What the ranks owed that have left is lost.
  void take_over(std::span<const std::byte> bytes);
  /// This rank's residuals become these, and those of other gradients zero. Compressors without
  /// error feedback take none. Otherwise as load(); the step's number stays.
  void set_residuals(std::span<const Residual> residuals);
  /// Drops all that compressors remember, and counts the steps from 0. Between steps, on all ranks.
  void reset();
  /// Multiplies all that is owed. Call it between steps, on all ranks, when the gradients' scale
  /// changes: with the new scale over the old one. Error InvalidArgument unless it is positive.
  void scale_residuals(double factor);
  /// False if no compressor remembers anything. A checkpoint then needs no save(): with set_step() the
  /// run goes on with the same bits.
  bool has_state() const;
  /// Sets the next step's number, for random draws and warm-ups. Between steps, alike on all ranks.
  void set_step(std::uint64_t step);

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
  const std::shared_ptr<CurrentExchange>& state() const noexcept { return exchange_; }

 private:
  std::shared_ptr<CurrentExchange> exchange_;
};

}  // namespace tersum
