// The engine's side of a gradient exchange: readiness, grants, slices in flight, delivery, failure.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "src/engine/external_event.hpp"
#include "src/exchange/exchange_plan.hpp"

namespace tersum {

class WaitingPayloads;

/// A gradient that a caller has handed over.
struct HandedOver {
  std::size_t gradient = 0;
  void* data = nullptr;
  bool skipped = false;  ///< it has no values in this step
  /// Ends with the gradient's exchange.
  std::shared_ptr<WorkState> work;
};

/// The gradients that one gradient travels with in a round, whether submitted or not.
struct Companions {
  std::set<std::size_t> all;
  std::set<std::size_t> inseparable;  ///< no vote can part it from these any more
};

/// A round is one attempt at a step: commit() and rollback() both begin the next round, only
/// commit() the next step; so messages of a discarded attempt can never be taken for those of the
/// next. Callers may be ahead: what they hand over for later rounds waits here until those before
/// have ended. What is public may be called by any thread; all else belongs to the engine's.
class ExchangeRounds : public std::enable_shared_from_this<ExchangeRounds> {
 public:
  /// `id`: of the exchange's own group.
  ExchangeRounds(std::shared_ptr<CommunicatorState> communicator,
                 std::shared_ptr<const ExchangePlan> plan, std::shared_ptr<ExchangeMemory> memory,
                 std::uint32_t id);

  /// Begins the first round. Peers may have started slices already. Blocks.
  void open();
  /// Ends what is pending, here and on all ranks that wait for it, with Aborted. Blocks.
  void close() noexcept;

  /// Callers have come to `round`, the one after their last: when that has ended, states keep what
  /// it has written.
  void begin(std::uint64_t round);
  /// The gradients are in their memory when all that is in `stream` now is done.
  void submit(std::uint64_t round, std::vector<HandedOver> bucket, Stream stream);
  /// Fails the present round on all ranks, and here those after it. Blocks.
  void abandon(const Status& status);
  /// Begins the next round with the states from before the present one, when nothing of it runs any
  /// more. Returns its number and its step. Blocks.
  std::pair<std::uint64_t, std::uint64_t> restart();
  /// Returns when states are as the last commit() has left them. Blocks.
  void settle();
  /// The round stays, so that ranks that disagree about the step meet and find out.
  void change_step(std::uint64_t step);

  // These serve the calls of GradientExchange with the same names. Only waiting() blocks.
  void hold_deadlines(bool is_held) noexcept {
    group_->excused_until = is_held ? runtime::Clock::time_point::max() : runtime::Clock::now();
  }
  void let_payloads_wait(std::uint64_t round);
  void set_aside(std::uint64_t round, std::size_t gradient, std::shared_ptr<WorkState> released);
  WaitingGradient waiting(std::uint64_t round, std::size_t gradient);
  void give_memory(std::uint64_t round, std::size_t gradient, void* data, Stream stream);

  /// Asks all ranks to send each gradient of these slices by itself in `round`.
  void ask_to_split(std::uint64_t round, std::vector<std::uint32_t> slices);
  /// Blocks.
  Companions companions(std::uint64_t round, std::size_t gradient);

  /// Adds the counters of slices and bytes.
  void count(ExchangeStatistics& statistics) const noexcept;

 private:
  class RoundGroup;
  struct GradientTrack {
    void* data = nullptr;
    bool submitted = false, skipped = false;
    std::size_t slices_to_deliver = 0, slices_to_end = 0, slices_in_flight = 0;
    /// Of host memory: parts that results may have overwritten.
    std::vector<runtime::SlicePart> backed_up;
    Status failure;
    std::shared_ptr<WorkState> work;  ///< until it is completed
  };
  /// One gradient of a slice of the plan, which takes that slice's place if it is split. Singles are
  /// numbered behind the plan's slices.
  struct Single {
    PlannedSlice planned;
    std::uint32_t whole = 0;
  };
  enum class Split { Unasked, Asked, Agreed, Refused };
  struct Vote {
    std::uint64_t round = 0;
    std::uint32_t slice = 0, agrees = 0;
  };
  struct SliceTrack {
    std::size_t gradients_to_come = 0;
    Split split = Split::Unasked;
    int votes = 0;  ///< for a split
    bool started = false, has_credit = false;
    runtime::Clock::time_point ready{};
    runtime::Clock::time_point granted{};      ///< if the credit follows the link
    runtime::Clock::duration message_time{0};  ///< since then
    std::shared_ptr<runtime::ExternalEvent> second_half =
        {};  ///< its grant, once the first has ended
  };

  runtime::Engine& engine() const noexcept { return communicator_->session->engine(); }
  /// Calls `function` on the engine's thread, on a device after all that is in `stream` now.
  template <class Function>
  void when_ready(bool on_device, Stream stream, Function function) {
    if (on_device) return memory_->device()->when_reached(stream, std::move(function));
    engine().submit(
        runtime::make_command([call = std::move(function)]() mutable { call(Status::ok()); }));
  }
  void fail_all_ranks(const Status& status) {
    engine().fail_operation(*group_, {group_->id(), 0, round_, 0}, status, true);
  }
  void begin_round(std::uint64_t round, std::uint64_t step);
  void advance();
  void take(std::uint64_t round, std::vector<HandedOver> bucket, const Status& ready);
  void on_ready(std::uint32_t slice);
  void enqueue(std::uint32_t slice);
  void pump();
  void pump_later();
  void give_credit_back(std::uint32_t slice);
  void fit_credit();
  void start_slice(std::uint32_t slice);
  std::shared_ptr<runtime::SliceJob> job_of(std::uint32_t slice) const;
  runtime::Task<> run_slice(runtime::Operation& op, std::uint32_t slice,
                            std::shared_ptr<runtime::SliceJob> job);
  runtime::Task<> halfway(runtime::Operation& op, std::uint32_t slice);
  void end_first_half();
  void set_stage(std::uint32_t slice, Stage stage) noexcept;
  void on_slice_end(std::uint32_t slice, const Status& status);
  void on_arrival(std::uint64_t round, std::uint32_t slice);
  void fail_round(std::uint64_t round, const Status& status);
  void complete_if_ended(GradientTrack& track);
  // These are in states/results.cpp.
  runtime::Task<> back_up(runtime::Operation& op, const runtime::SliceJob& job);
  runtime::Task<> deliver(runtime::Operation& op, std::uint32_t slice, const runtime::SliceJob& job);
  // These are in early_waits/splits.cpp.
  static std::vector<Single> singles_of(const ExchangePlan& plan);
  const PlannedSlice& planned(std::uint32_t slice) const;
  std::uint32_t whole_of(std::uint32_t slice) const;
  std::uint32_t single_of(std::uint32_t slice, std::size_t gradient) const;
  void on_gradient(std::uint32_t slice, std::size_t gradient);
  void on_letter(int member, const std::string& text);
  void on_vote(int member, const Vote& vote);
  void count_early_votes();
  void split(std::uint32_t slice);
  // These are in waiting/slices.cpp.
  void begin_waiting_round();
  bool may_overdraw_for(int world_rank) const;
  void let_wait(runtime::SliceJob& job, runtime::Operation& op);
  runtime::Task<> wait_for_memory(runtime::Operation& op, runtime::SliceJob& job);
  void on_waiting_slice_end(std::uint32_t slice);
  bool awaits_bucket(const GradientTrack& track) const;
  void let_decode(std::span<const std::uint32_t> slices);

  const std::shared_ptr<CommunicatorState> communicator_;
  const std::shared_ptr<const ExchangePlan> plan_;
  const std::shared_ptr<ExchangeMemory> memory_;
  const std::shared_ptr<runtime::Group> group_;
  scheduler::Scheduler scheduler_;
  std::optional<scheduler::LinkCredit> link_credit_;
  std::optional<scheduler::Time> round_trip_;  ///< for it, once the transport knows
  std::uint64_t link_bytes_before_ = 0;        ///< sent to other hosts before this round
  std::vector<GradientTrack> gradients_;
  const std::vector<Single> singles_;  ///< sorted by their slices
  std::vector<SliceTrack> slices_;     ///< of the plan, and then the singles
  std::shared_ptr<WaitingPayloads> waiting_;  ///< null before first_waiting_round_
  std::uint64_t first_waiting_round_ = ~std::uint64_t{0};
  std::uint64_t round_ = 0, step_ = 0;
  std::uint64_t wanted_round_ = 0;       ///< where the callers are
  std::size_t slices_to_end_ = 0;        ///< in this round
  std::size_t first_halves_to_end_ = 0;  ///< a slice without halves counts as one
  std::map<std::uint64_t, std::vector<HandedOver>> later_;  ///< for the rounds after it
  std::uint64_t counted_bytes_ = 0;                         ///< of those sent, in Counters
  Status failure_;                                          ///< of the round
  bool finite_ = true;                                      ///< all results of the round are
  bool granting_ = false;  ///< pump() is at it, or a later turn of the engine will be
  std::map<std::uint64_t, std::set<std::uint32_t>> early_slices_;  ///< arrivals for later rounds
  std::map<std::uint64_t, std::vector<std::pair<int, Vote>>> early_votes_;  ///< with their ranks
  std::map<std::uint64_t, Status> doomed_rounds_;
  std::atomic<std::uint64_t> slice_count_{0}, overdrawn_count_{0};
};

}  // namespace tersum
