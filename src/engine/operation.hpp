// Operation: one collective, point-to-point call or slice exchange in flight, and what its
// coroutine can await.
#pragma once

#include <boost/container/small_vector.hpp>
#include <chrono>
#include <coroutine>
#include <cstdint>
#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "src/base/nvtx.hpp"
#include "src/engine/group.hpp"
#include "src/engine/link_meter.hpp"
#include "src/engine/scratch.hpp"
#include "src/engine/signature.hpp"
#include "src/engine/task.hpp"
#include "src/engine/work_state.hpp"
#include "transport/base/transport.hpp"

namespace tersum::runtime {

class Engine;
class Operation;
class ExternalEvent;

using Clock = std::chrono::steady_clock;

/// When the engine looks at its operations next.
using Agenda = std::multimap<Clock::time_point, Operation*>;

/// What an operation that waits has heard from other engines. Ranks are those of the world.
struct Inquiry {
  struct Answer {
    std::string text;
    Clock::time_point heard;
  };
  std::map<int, Answer> answers;  ///< "has not called all_reduce #12", by the rank that has not
  std::set<int> askers;           ///< wait for this rank: the answers are for them, too
  Clock::time_point asked{};
};

/// One posted message of an operation, in the operation's keeping until the transport has let go of
/// it.
class TransferRequest final : public transport::Request {
 public:
  TransferRequest(Operation& operation, int group_rank, bool is_receive)
      : owner(operation), peer(group_rank), receiving(is_receive) {}
  void on_complete(const Status& status, std::size_t bytes) override;

  Operation& owner;
  const int peer;  ///< group rank
  const bool receiving;
  std::byte* received = nullptr;  ///< where it goes, if it does not stay with its sender
  bool complete = false;
  bool abandoned = false;  ///< its Transfer is gone; only the buffer still matters
  bool counts = true;      ///< for its group, when it has been sent
  Status status;
  std::size_t bytes = 0;
  std::coroutine_handle<> waiter;
};

/// A message on its way: it was started when this object was made. Await it for the bytes moved, or
/// the Error. Letting it go without awaiting it cancels it.
class [[nodiscard]] Transfer {
 public:
  explicit Transfer(TransferRequest* request) : request_(request) {}
  Transfer(Transfer&& other) noexcept : request_(std::exchange(other.request_, nullptr)) {}
  Transfer& operator=(Transfer&& other) noexcept {
    std::swap(request_, other.request_);
    return *this;
  }
  ~Transfer();

  bool await_ready() const noexcept;
  void await_suspend(std::coroutine_handle<> waiter) noexcept;
  std::size_t await_resume();

  /// The bytes from `first` on that have been received, as many as fit into `room`. Those that are
  /// with their sender are read into it now. Any thread. Error PeerLost if the sender is gone.
  const std::byte* bytes(std::size_t first, std::span<std::byte> room) const;

  /// Keeps a send out of its group's counters. See Operation::count_sent().
  void leave_uncounted() noexcept { request_->counts = false; }

 private:
  TransferRequest* request_;
  Clock::time_point awaited_{};  ///< since when, if the operation times its messages
};

/// A computation: runs on the pool if it is large, at once if it is small. Rethrows what it threw.
class [[nodiscard]] Computation {
 public:
  Computation(Operation& owner, std::size_t bytes, std::function<void()> function)
      : owner_(owner), bytes_(bytes), function_(std::move(function)) {}
  bool await_ready();
  void await_suspend(std::coroutine_handle<> waiter);
  void await_resume();

 private:
  void run() noexcept;
  Operation& owner_;
  const std::size_t bytes_;
  std::function<void()> function_;
  std::exception_ptr exception_;
  Clock::time_point begin_{};
};

/// Lets the engine take a turn: what has been posted moves, and others run.
struct [[nodiscard]] Pause : std::suspend_always {
  Operation& owner;
  void await_suspend(std::coroutine_handle<> waiter) const;
};

/// Lives from its start on the engine's thread until its coroutine has ended and the transport
/// touches none of its buffers any more; then its Work completes, unless linger() has completed it.
/// Everything here runs on the engine's thread.
class Operation : public std::enable_shared_from_this<Operation> {
 public:
  using Body = std::function<Task<>(Operation&)>;

  Operation(Engine& engine, std::shared_ptr<Group> group, const Signature& signature,
            std::shared_ptr<WorkState> work, std::chrono::milliseconds timeout, Body body);

  // The ranks that take part: those of the group, but for what narrow() says.
  int rank() const noexcept { return among_.empty() ? group_->rank() : among_rank_; }
  int size() const noexcept {
    return among_.empty() ? group_->size() : static_cast<int>(among_.size());
  }
  /// Group rank and world rank of `rank`.
  int group_rank(int rank) const {
    return among_.empty() ? rank : among_[static_cast<std::size_t>(rank)];
  }
  int world(int rank) const { return group_->world(group_rank(rank)); }
  /// Equal for ranks that share a host.
  int host(int rank) const;
  /// To each rank on another host.
  std::size_t connections() const;
  Group& group() const noexcept { return *group_; }
  /// Of a message: the group rank that sends it.
  int sender() const noexcept { return static_cast<int>(key_.slice >> 16); }
  /// Of a message: both its ends in one number.
  std::uint32_t pair() const noexcept { return key_.slice; }
  /// Its number among the group's collectives, or the pair's messages. Equal on all its ranks.
  std::uint64_t number() const noexcept { return key_.operation; }
  const Signature& signature() const noexcept { return signature_; }

  /// What the body does from now on is done among these group ranks alone, this one among them, as
  /// if they were the group; empty: among all again. Messages of different pairs of ranks may have
  /// equal hops.
  void narrow(std::vector<int> ranks);

  /// One collective may follow another: messages from now on do not meet earlier ones of equal hops.
  /// All ranks call it alike.
  void begin_phase() noexcept { ++phase_; }
  std::uint64_t phase() const noexcept { return phase_; }
  /// For ranks that have gone through phases without the others, and whose messages there have ended.
  void return_to_phase(std::uint64_t phase) noexcept { phase_ = phase; }

  /// Starts to send to / receive from a rank of those that take part. `hop` numbers the messages
  /// between two ranks within this phase of the operation. Throws the operation's Error if it has failed.
  Transfer send(int to, std::uint64_t hop, ConstBuffer buffer);
  Transfer receive(int from, std::uint64_t hop, Buffer buffer);
  /// The same for bytes that are read once: they may stay with their sender until Transfer::bytes()
  /// reads them there, and it keeps them until the Transfer is gone.
  Transfer receive_to_read(int from, std::uint64_t hop, Buffer buffer);

  /// Where a message for all these ranks may be written, to be sent from there before anything else is
  /// sent or awaited. Null if that saves nothing.
  std::byte* room_to_send(std::span<const int> ranks, std::size_t bytes) const;

  /// Runs `function`, which touches about `bytes`, without holding up the engine if that is much.
  Computation compute(std::size_t bytes, std::function<void()> function) {
    return Computation(*this, bytes, std::move(function));
  }

  /// For a body that works for long without having to wait.
  Pause pause() noexcept { return {{}, *this}; }

  /// Runs two tasks side by side, and returns when both have ended. If one throws, the other one's
  /// messages throw too, and the result is the first exception.
  Task<> run_both(Task<> first, Task<> second);

  /// Completes the Work soon, while the body goes on with what its peers still need. It must not
  /// touch the caller's memory any more. Neither its group nor the engine ends before it.
  void linger();
  bool has_lingered() const noexcept { return lingers_since_ != Clock::time_point{}; }
  /// Returns whether linger() has been called, and nothing has failed.
  bool lingers() const noexcept { return has_lingered() && cause_.is_ok(); }

  /// Adds a message between this rank and `peer` to the group's counters now. A send that may end
  /// after the Work is counted in this way, so that the counters do not depend on timing.
  void count_sent(int peer, std::size_t bytes) { count_for_group(group_rank(peer), bytes); }

  /// Host memory that lives as long as the operation.
  std::span<std::byte> scratch(std::size_t bytes) { return scratch_.take(bytes); }
  /// Ends the life of one scratch() early. No message or computation may use it any more.
  void give_back(std::span<std::byte> scratch) noexcept { scratch_.release(scratch); }

  /// If the operation fails, the caller's `output` gets back what it had `before`, a copy in scratch().
  void restore_on_failure(std::byte* output, std::span<const std::byte> before) {
    overwritten_.emplace_back(output, before);
  }

  /// Keeps memory of others that messages use as long as scratch().
  void keep(std::shared_ptr<void> memory) { kept_.push_back(std::move(memory)); }

  /// `doing`: what timelines call what it does in this stage, if not by the usual word.
  void set_stage(Stage stage, std::string_view doing = {}) noexcept;
  Stage stage() const noexcept { return work_->stage(); }

  /// For timelines: what it is `doing` from `begin` (by default now) to the next call.
  void note(std::string_view doing, Clock::time_point begin = {}) noexcept;

  /// "all_reduce #12", and with the rank in front: "rank 0, all_reduce #12".
  std::string call_name() const;
  std::string name() const;
  /// call_name(), and the gradients of a slice.
  std::string described() const;

  /// Called with the outcome just before the Work completes; for owners that have more to do.
  std::function<void(const Status&)> on_end;

  /// Called when it is failed from outside, for a body that awaits something else than messages. It
  /// must not resume the body at once.
  std::function<void(const Status&)> on_failure;
  /// Why it has failed, or Ok.
  const Status& failure() const noexcept { return cause_; }

  /// Called at each change of stage.
  std::function<void(Stage)> on_stage;

  /// What timelines call it, if not by its name.
  std::string trace_label;

  /// Of a compressed sum: its spec, which a Mismatch names.
  std::string compressor;

  /// If set, the time for which the body waits for messages is added to it.
  Clock::duration* message_time = nullptr;

  /// If set, it queues behind others, and its timeout counts from the time there: when the queue
  /// has last moved.
  const Clock::time_point* queue_moved = nullptr;

  /// It takes a caller's place in the engine's CallRoom.
  bool takes_room = false;

 private:
  friend class Engine;
  friend class FailurePropagator;
  friend class StallMonitor;
  friend class TransferRequest;
  friend class Transfer;
  friend class Computation;
  friend struct Pause;
  friend class ExternalEvent;

  Detached drive();
  Detached drive_beside(Task<> task, std::exception_ptr& failure, ExternalEvent& end);
  void count_for_group(int member, std::size_t bytes);
  void fail(const Status& status);
  void set_cause(const Status& status);
  void body_ended(const Status& status) noexcept;
  void finish_if_quiet();
  void restore_outputs() noexcept;
  std::uint64_t hop_in_phase(std::uint64_t hop) const noexcept;
  Transfer receive(int from, std::uint64_t hop, Buffer buffer, bool to_read);
  TransferRequest& new_request(int peer, bool receiving);
  void release(TransferRequest& request) noexcept;
  std::set<int> awaited(bool receives_only) const;

  Engine& engine_;
  std::shared_ptr<Group> group_;
  std::vector<int> among_;  ///< group ranks; empty: all
  int among_rank_ = 0;
  const Signature signature_;
  std::shared_ptr<WorkState> work_;
  Body body_;
  ScratchArena scratch_;
  std::vector<std::pair<std::byte*, std::span<const std::byte>>> overwritten_;  ///< where, what
  transport::Key key_;    ///< with hop 0; set by the engine at the start
  Line* line_ = nullptr;  ///< while it is active, as all below
  Agenda::iterator due_;
  std::unique_ptr<Inquiry> inquiry_;  ///< null until somebody asks
  std::uint64_t transfers_ended_ = 0, transfers_seen_ = 0;
  Clock::time_point moved_{};  ///< when the engine last saw that transfers had ended
  Clock::time_point started_, deadline_;
  Clock::duration paused_{0};  ///< this process, since then: the deadline has moved by so much
  bool is_in_flight_ = false;
  std::optional<LinkMeter>
      link_meter_;  ///< from its first large message to another host to its end
  NvtxRange range_, stage_range_;
  Clock::time_point failed_at_{};
  Status cause_;            ///< first cause, when failed
  bool undecided_ = false;  ///< a receive that waits for its turn, and for whose message it takes
  bool awaits_verdict_ = false;  ///< a peer seems lost; the job's first cause is being agreed on
  bool body_ended_ = false;
  bool is_interrupted_ = false;  ///< one task of run_both() has thrown
  Clock::time_point lingers_since_{};
  int outside_ = 0;  ///< computations and events that it awaits: they will resume it
  boost::container::small_vector<TransferRequest*, 8> in_flight_;
  std::string_view doing_;  ///< in this stage, unless it waits for messages or the pool
  std::vector<std::pair<std::string_view, Clock::time_point>> notes_;
  std::uint64_t phase_ = 0;
  std::vector<std::shared_ptr<void>> kept_;
};

}  // namespace tersum::runtime
