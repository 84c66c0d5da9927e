// What a gradient exchange decides before its first step, and the memory that it takes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "compressors/state/huge_pages.hpp"
#include "scheduler/link_credit.hpp"
#include "scheduler/plan.hpp"
#include "scheduler/scheduler.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/exchange/host_layout.hpp"
#include "src/exchange/matrices.hpp"
#include "src/exchange/momentum/velocities.hpp"
#include "src/exchange/slice_job.hpp"
#include "src/session/session.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum {

struct PlannedGradient : Gradient {
  bool on_device() const noexcept { return memory == MemoryType::Cuda; }
  bool is_compressed_on_device() const noexcept { return on_device() && !on_host; }
  std::size_t bytes() const noexcept { return count * element_bytes(dtype); }
  /// "3x4x5"
  std::string shape_text() const {
    std::string text;
    for (const std::size_t size : shape) {
      if (!text.empty()) text += 'x';
      text += std::to_string(size);
    }
    return text;
  }
  /// Throws an Error that begins with the gradient's name.
  [[noreturn]] void refuse(const std::string& what, Code code = Code::InvalidArgument) const {
    throw Error(code, "gradient " + key + what);
  }

  std::shared_ptr<const Compressor> method, reducer;
  /// If set, the payloads are of this cast to the gradient's own 16 bits, although `method` is none.
  std::shared_ptr<const Compressor> cast;
  std::vector<Matrix> matrices;  ///< whose columns `method` scales, in their order
  std::uint64_t name_hash = 0;
  std::vector<std::uint32_t> slices;
  bool has_state = false;  ///< its compressor remembers something between steps
  bool on_host = false;    ///< it is on a GPU, but the CPU compresses it
  bool by_host = false;    ///< the ranks of each host add it up first: ExchangePlan::choose_paths()
  bool dense_by_host = false;  ///< the same of its steps without compression
  bool is_relayed = false;     ///< other hosts add it up for its owner: SliceJob::is_relayed
};

/// Returns whether its compressor is a dense quantiser that keeps no state, and is no mere cast.
bool is_quantised_without_state(const PlannedGradient& gradient);

/// Returns what stands in for the gradient's method under ExchangeOptions::without_state. It is
/// in states/dropping.cpp.
std::shared_ptr<const Compressor> method_without_state(const PlannedGradient& gradient);

/// Returns a new state of the gradient's method or reducer in host memory, or null if it keeps none.
std::unique_ptr<CompressorState> state_on_host(const Compressor& compressor,
                                               const PlannedGradient& gradient);

struct PlannedSlice : scheduler::Slice {
  std::vector<std::size_t> gradients;
  std::string keys;        ///< of its gradients, comma-separated
  std::size_t charge = 0;  ///< what it takes of the credit
  int turn = 0;            ///< its priority in the ready queue, where owners take turns
};

/// Once the ranks have agreed on it, there are only pointers to const: any thread may read it.
struct ExchangePlan {
  /// Error InvalidArgument names the gradient or option that is wrong, OutOfMemory the gradient
  /// that this machine has no room for.
  ExchangePlan(const CommunicatorState& communicator, std::vector<Gradient> list,
               const ExchangeOptions& options);

  /// Decides which gradients go by host. `gpus_add_up`: the GPUs of each host can sum theirs
  /// first. All ranks call it alike, before the plan is used.
  void choose_paths(bool gpus_add_up);
  /// The ranks of a host could add this gradient up first, whatever it remembers.
  bool may_go_by_host(const PlannedGradient& gradient) const;
  /// Returns whether the ranks of a host add this gradient up for its owner when it is dense.
  bool is_summed_for_owner(const PlannedGradient& gradient) const;
  /// It goes by host where the GPUs add up first, even if it has residuals.
  bool is_summed_by_gpus(const PlannedGradient& gradient) const;

  /// Brings the parts of a job to the ranks that keep their residuals: those that would have them
  /// in the slices of `runs`. So no checkpoint depends on which runs a slice joins. It does what
  /// HostLayout::cut() does, too. In checkpoints/placement.cpp.
  void place_residuals(runtime::SliceJob& job) const;

  /// Bytes of a GPU that the compressors keep from step to step. Of the residuals of sums, only one
  /// of so many `shares` counts.
  std::size_t residual_bytes_on_device(int shares = 1) const;

  /// True for a checkpoint of this plan, or of the same with its gradients in the other kind of memory.
  bool is_state_hash(std::uint64_t saved) const {
    return saved == state_hash || saved == hash_in_other_memory;
  }
  /// What `state_hash` would be if the gradients had these keys.
  std::uint64_t hash_with_keys(const std::vector<std::string>& keys) const;

  /// Error InvalidArgument if there is no such gradient.
  std::size_t index_of(std::string_view key) const;
  const PlannedGradient& gradient(std::size_t number) const;

  /// "first, second and 7 more": the keys of those of `among` that `chosen` picks.
  template <class Gradients, class Chosen>
  std::string list_keys(const Gradients& among, const Chosen& chosen) const {
    std::string text;
    int more = 0;
    for (const std::size_t i : among) {
      if (!chosen(i)) continue;
      if (text.size() > 200)
        ++more;
      else
        text += (text.empty() ? "" : ", ") + gradients[i].key;
    }
    return text + (more > 0 ? " and " + std::to_string(more) + " more" : "");
  }

  ReduceOp op;
  bool in_place;
  bool counts_steps = true;
  bool over_senders = false;
  bool residuals_by_host;
  bool relay_sums;
  bool sums_on_gpus;
  bool has_state = false;            ///< some gradient has
  bool has_owners = false;           ///< some gradient has an owner
  bool hosts_keep_state = false;     ///< some gradient that has goes by host
  runtime::HostLayout hosts;
  std::uint64_t seed = 0;
  std::vector<PlannedGradient> gradients;
  std::vector<PlannedSlice> slices;
  /// What gradients begin with whose compressor has dense_steps.
  std::shared_ptr<const Compressor> none = make_compressor("none");
  std::unordered_map<std::string, std::size_t> index;  ///< of gradients, by key
  scheduler::SchedulerOptions schedule;
  /// As it begins, if the credit follows the link. It never exceeds that of `schedule`.
  std::optional<scheduler::LinkCredit> link_credit;
  std::uint64_t dense_bytes_per_step = 0;
  std::vector<scheduler::PlanInput> inputs;  ///< of which the slices were made
  scheduler::PlanOptions cuts;               ///< and how
  scheduler::Plan runs;                      ///< before they were joined
  std::string description;  ///< what ranks compare
  std::uint64_t hash = 0;
  std::uint64_t state_hash = 0;          ///< the same of `runs`; checkpoints hold it
  std::uint64_t hash_without_hosts = 0;  ///< what that is unless hosts keep state
  std::uint64_t layout_hash = 0;         ///< what is mixed into it if they do
  /// `state_hash` with the gradients on GPUs, or if they are there, in host memory. Only with state.
  std::optional<std::uint64_t> hash_in_other_memory;
};

// These two are in notes.cpp.
/// Returns the spec of a slice's compressor, or "none" if that sends all its gradients as they are.
std::string compressor_of(const ExchangePlan& plan, const PlannedSlice& slice);
/// Logs what a user should know of a new exchange. `jobs`: its slices after any warm-up.
void log_notes(const ExchangePlan& plan,
               std::span<const std::shared_ptr<const runtime::SliceJob>> jobs, const Logger& log);

/// Compressor states, staged results and the device. The caller's side changes states between
/// steps. The engine's side has it as const, and makes jobs: their slices work on the states and
/// results of their own parts.
class ExchangeMemory {
 public:
  /// Error OutOfMemory.
  ExchangeMemory(const CommunicatorState& communicator, std::shared_ptr<const ExchangePlan> plan);

  /// Of all gradients, in their order.
  const std::vector<std::unique_ptr<CompressorState>>& states() noexcept { return states_; }
  /// What a gradient's compressor remembers, and its reducer, where this rank owns a shard; or null.
  CompressorState* state(std::size_t gradient) noexcept { return places_[gradient].state; }
  CompressorState* reducer_state(std::size_t gradient) noexcept {
    return places_[gradient].reducer_state;
  }

  runtime::Velocities& velocities() noexcept { return velocities_; }

  /// All states become as they were before the first step.
  void reset();
  /// States keep what the step has written if it counts, and else forget it.
  void end_step(bool counts) noexcept;

  /// A step in which no compressor warms up any more.
  static constexpr std::uint64_t kAfterWarmup = ~std::uint64_t{0};
  /// For a slice in step `step`. Where the gradients are is not in it yet.
  std::shared_ptr<runtime::SliceJob> make_job(std::uint32_t slice, std::uint64_t step) const;
  /// Where slices write the results of a gradient on a GPU, so that a failure spoils nothing. Null
  /// if they write them in place.
  std::byte* result(std::size_t gradient) const noexcept { return places_[gradient].result; }
  /// Room for a copy of a part in host memory, for the same purpose. Not if the plan is in place.
  std::span<std::byte> backup(const runtime::SlicePart& part) const noexcept {
    const std::size_t element = element_bytes(plan_->gradients[part.gradient].dtype);
    return {places_[part.gradient].backup + part.offset * element, part.count * element};
  }
  /// Null if no gradient is on one.
  runtime::DeviceGradients* device() const noexcept { return device_.get(); }

 private:
  struct Place {
    std::byte *result = nullptr, *backup = nullptr;
    CompressorState *state = nullptr, *reducer_state = nullptr;
  };

  const std::shared_ptr<const ExchangePlan> plan_;
  const std::uint32_t rank_;                          ///< in the world
  std::unique_ptr<runtime::DeviceGradients> device_;  ///< outlives the states
  std::vector<std::unique_ptr<CompressorState>> states_;
  std::vector<std::vector<std::byte, compressors::HugePages<std::byte>>> backups_;
  runtime::Velocities velocities_;
  std::vector<Place> places_;  ///< by gradient
};

}  // namespace tersum
