// When a slice is sent: the ready queue and the credit window. Pure and deterministic; time is
// handed in.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <string_view>

namespace tersum::scheduler {

using Time = std::chrono::nanoseconds;  ///< since any fixed moment
using SliceId = std::uint32_t;

enum class Policy {
  Fifo,
  Priority,
  /// As Priority. Its owner hands each slice in twice: for the reduce-scatter and, when all of these
  /// are done, for the all-gather (DeAR: Zhang et al., ICDCS 2023).
  Dear,
};

struct SchedulerOptions {
  Policy policy = Policy::Priority;
  std::size_t credit_bytes = 8u << 20;
  /// Starvation bound: at most so many later slices overtake one that waits; 0 is fifo. Slices that
  /// a peer has started count, but are never held back. None by default: a step has only so many
  /// slices, and the next forward pass needs those last that a bound would send early.
  std::size_t overtakes = SIZE_MAX;
};

struct Grant {
  SliceId slice = 0;
  bool overdrawn = false;  ///< beyond the credit, because a peer has started it
};

class SharedCredit;

/// Decides which slice starts next. In each round a slice is ready once, granted once and done
/// once.
///
/// A slice is granted while any credit is left, even if it is larger than that. So a slice larger
/// than the whole credit still goes (ByteScheduler: Peng et al., SOSP 2019).
///
/// Every call is O(log n) in the slices that wait. One thread owns a scheduler.
class Scheduler {
 public:
  /// Error InvalidArgument for a credit of 0 bytes.
  explicit Scheduler(const SchedulerOptions& options);
  ~Scheduler();
  Scheduler(Scheduler&&) noexcept;
  Scheduler& operator=(Scheduler&&) noexcept;

  /// Everything in the slice has been submitted. `priority`: 0 is most urgent; among equals the one
  /// that became ready first goes first. Error InvalidState if the slice waits or is in flight.
  void on_ready(SliceId slice, int priority, std::size_t bytes);

  /// A peer has started the slice: it is granted even without credit as soon as it is ready. May
  /// come before on_ready(), and more than once. Ignored for a slice that has been granted already
  /// in this round: a peer's start of a *later* round must be handed in after on_done().
  void on_arrival(SliceId slice);

  /// The slice that may start now, if any. Call until nullopt after every event. While credit is
  /// left: the longest waiting slice if it has been overtaken `overtakes` times, else the most
  /// urgent one. Without credit: the most urgent of those that a peer has started.
  std::optional<Grant> next();

  /// A granted slice has ended; its credit returns. Error InvalidState if it is not in flight.
  void on_done(SliceId slice);

  /// For the grants to come: what is in flight stays there. Error InvalidArgument for 0 bytes.
  void set_credit(std::size_t bytes);

  /// From now on it has only the credit that the slices of earlier members of `shared` leave, but
  /// always enough for one slice. `wake` is called when they leave more, and must not call back.
  /// Call it while nothing waits or is in flight. Null ends the sharing at any time.
  void share_credit(std::shared_ptr<SharedCredit> shared, std::function<void()> wake);

  /// Forgets everything waiting and in flight, and all arrivals (after a failure).
  void reset();

  std::size_t in_flight_bytes() const noexcept;
  std::size_t waiting_count() const noexcept;

 private:
  friend class SharedCredit;
  struct State;
  std::unique_ptr<State> state_;
};

/// Lets several schedulers of one thread go on as one: the slices of the next start while the last
/// ones of an earlier one are still in flight, and together they take one credit.
class SharedCredit {
  friend class Scheduler;
  std::list<Scheduler::State*> line_;  // those with slices, in the order in which they got them
};

/// "priority", "fifo" or "dear"; Error InvalidArgument otherwise.
Policy parse_policy(std::string_view text);

}  // namespace tersum::scheduler
