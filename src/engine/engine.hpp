// The engine: one thread per session that owns the transport, the control sockets and every
// operation in flight.
#pragma once

#include <array>
#include <atomic>
#include <chrono>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <ranges>
#include <span>
#include <string_view>
#include <thread>
#include <tuple>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include <boost/asio/io_context.hpp>
#include <boost/asio/posix/stream_descriptor.hpp>
#include <boost/asio/steady_timer.hpp>

#include "src/base/activity.hpp"
#include "src/base/counters.hpp"
#include "src/base/log.hpp"
#include "src/base/trace.hpp"
#include "src/engine/caller_progress.hpp"
#include "src/engine/group.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/scratch.hpp"
#include "src/engine/tables.hpp"
#include "src/engine/threads/call_room.hpp"
#include "src/engine/threads/command_queue.hpp"
#include "src/engine/threads/worker_pool.hpp"
#include "src/engine/work_state.hpp"
#include "transport/base/transport.hpp"
#include "transport/control/control.hpp"

namespace tersum::runtime {

/// How a rank leaves its job.
struct Farewell {
  /// What its peers read: "rank 2 <reason>".
  std::string reason = "has destroyed the communicator";
  /// Stays until all ranks have left: their GPUs may still write into this one's memory. Rank 0,
  /// which the others' control connections lead to, and ranks with timelines stay anyway.
  bool after_all = false;
  /// The process ends: nobody waits for what still runs outside of the engine.
  bool process_ends = false;
};

struct EngineOptions {
  std::chrono::microseconds spin{0};
  int threads = 1;
  int connections = 1;  ///< that the longest link needs; what is in flight grows with them
  std::chrono::milliseconds timeout{300'000};
  std::chrono::milliseconds shutdown_timeout{10'000};
  std::chrono::milliseconds heartbeat_timeout{5'000};
  std::chrono::milliseconds stall_warning{10'000};  ///< 0: none
  bool relays = false;  ///< other ranks talk through this one, so it stays until they have left
  std::optional<boost::asio::ip::address> outer_address;  ///< see ControlPlane
  std::string trace_directory;
  std::vector<int> hosts;  ///< by rank: equal for those that share one
};

class FailurePropagator;
class StallMonitor;
struct NoticeReader;

/// An event loop on Boost.Asio: commands from any thread, transport progress, resumed coroutines,
/// control news and timers; it spins a little, then sleeps on descriptors. Calls marked [any
/// thread] may come from anywhere; the others belong to who drives it: the engine's thread, or for
/// a moment a caller (CallerProgress). Failures are the FailurePropagator's, and deadlines and
/// stall reports the StallMonitor's.
class Engine final : private transport::Listener,
                     private transport::ControlListener,
                     private CallerProgress::Loop {
 public:
  /// Takes over a connected context. `control` is null for worlds inside one process.
  Engine(const EngineOptions& options, std::unique_ptr<boost::asio::io_context> context,
         std::unique_ptr<transport::Transport> transport,
         std::unique_ptr<transport::ControlPlane> control, int rank,
         const std::vector<std::vector<std::byte>>& addresses, Logger logger,
         std::shared_ptr<Trace> trace);
  ~Engine() override;

  /// Runs `command` on the engine's thread, soon. While the progress lock is handed off, who makes
  /// a small call is expected to wait for it, and so to start it; if not, it starts a little later.
  /// [any thread]
  void submit(std::unique_ptr<Command> command) noexcept;
  /// For the works of small calls. [any thread]
  const std::shared_ptr<CallerProgress>& progress() const noexcept { return progress_; }

  /// Ends what is pending with Aborted, says good-bye, closes everything and stops the thread.
  /// Bounded by options.shutdown_timeout. Once; any thread. On the engine's own it has happened
  /// when this returns, and the callback that called it must never return.
  void leave(const Farewell& farewell = {}) noexcept;
  /// Waits for the end of the thread, after leave(). Any thread but the engine's own.
  void join() noexcept { thread_.join(); }
  /// The same for the process's exit(), which must not wait for ever: a callback may want a lock of
  /// the thread that is in exit(). The engine must not be destroyed afterwards.
  void join_before_exit() noexcept;

  /// Starts an operation under the group's next number, or under a given key.
  void start(std::shared_ptr<Operation> operation);
  void start(std::shared_ptr<Operation> operation, std::uint64_t number, std::uint32_t slice);
  /// Starts one end of a send or receive with `peer`, under the pair's next number for `tag`. A
  /// receive can be from any rank (negative).
  void start_pair(std::shared_ptr<Operation> operation, int peer, bool sending,
                  std::uint32_t tag = 0);
  /// Starts the parts of one call, at least one, under the group's next number: they fail together.
  void start_slices(const std::vector<std::shared_ptr<Operation>>& slices);

  /// From here on the group hears of arrivals and failures, also of those that came before.
  void add_group(std::shared_ptr<Group> group);
  /// What is pending there, on all ranks, fails with Aborted: "rank 2 <reason>", but for collectives
  /// that have ended here. If all operations of the group linger, it stays until they have ended.
  void remove_group(std::uint32_t id, const std::string& reason = Farewell().reason);
  /// Sets the heartbeat timeout to the longest timeout of the groups that lead timeouts, but not
  /// below the library's default.
  void follow_group_timeouts();
  /// An id for a group whose first member is this rank: given once in the whole job. 0 when there
  /// are no more (after 32,766).
  std::uint32_t new_group_id() noexcept;
  /// An id for a group that lives only until its members have one of these: any number serves.
  static std::uint32_t meeting_id(std::uint64_t digest) noexcept;

  /// Where callers wait when very many calls are outstanding. [any thread]
  CallRoom& room() noexcept { return room_; }

  /// Fails one operation of a group (and what fails together with it), here and, if `tell`, on the
  /// other participants.
  void fail_operation(Group& group, const transport::Key& key, const Status& status, bool tell);
  /// Fails everything of a group, now and in future.
  void fail_group(Group& group, const Status& status, bool tell);

  /// Sends `text` to the same group on another member, whose on_letter() gets it. Without an
  /// operation, an end to wait for, or a deadline.
  void send_letter(const Group& group, int member, std::string text);

  /// Calls `function` after `delay`; not at all if the engine ends before.
  void call_later(Clock::duration delay, std::function<void()> function);

  /// Releases what has arrived for an operation that will never run here.
  void forget(std::uint32_t group, std::uint64_t number);

  /// Looks at `work` from time to time until it is done. Any thread.
  void watch(std::shared_ptr<WorkState> work);
  /// Looks at all that is watched, now.
  void look_at_watched();

  /// Something on a device that the engine looks at in every turn, until it has come; it does not
  /// sleep before.
  class Polled {
   public:
    /// True when it has come; it may be gone afterwards. May resume coroutines.
    virtual bool look() noexcept = 0;

   protected:
    ~Polled() = default;
  };
  /// `polled` lives until it has come.
  void poll(Polled& polled) { polled_.push_back(&polled); }

  void resume_later(std::coroutine_handle<> handle) { ready_.push_back(handle); }
  transport::Transport& transport() noexcept { return *transport_; }
  /// For a computation on so many bytes. Long ones have threads of their own, so that an urgent slice
  /// does not wait for a gradient that cannot be cut.
  WorkerPool& pool(std::size_t bytes) noexcept { return bytes > kLongBytes ? long_pool_ : pool_; }
  boost::asio::io_context& context() noexcept { return *context_; }
  /// [any thread]
  Counters& counters() noexcept { return counters_; }
  Activity activity() const;
  /// Fails when a group first ends with Timeout or PeerLost, here or on another of its ranks. Done when
  /// the engine ends without that. [any thread]
  const std::shared_ptr<WorkState>& alarm() const noexcept;
  FailurePropagator& failures() noexcept { return *failures_; }
  StallMonitor& stalls() noexcept { return *stalls_; }
  /// Notices of other engines have arrived, and have not been read to their ends.
  bool has_unread_notices() const noexcept { return !notices_in_.empty(); }
  ScratchCache& scratch() noexcept { return scratch_; }
  Trace& trace() const noexcept { return *trace_; }
  bool tracing() const noexcept { return trace_->enabled(); }
  const Logger& logger() const noexcept { return logger_; }
  const EngineOptions& options() const noexcept { return options_; }
  std::chrono::milliseconds heartbeat_timeout() const noexcept { return heartbeat_timeout_; }
  bool on_engine_thread() const noexcept { return progress_->is_driven_here(); }
  /// True in the thread of any engine, which must not block.
  static bool on_any_engine_thread() noexcept { return CallerProgress::drives_any(); }
  /// Error InvalidState there: `call` would block it.
  static void require_may_block(std::string_view call);
  /// In a forked child, whose only thread may be a copy of an engine's, but is none.
  static void forget_engine_thread() noexcept { CallerProgress::forget_thread(); }

 private:
  friend class Operation;

  // transport::Listener
  Verdict on_arrival(int peer, const transport::Envelope& envelope, std::size_t bytes) override;
  void on_peer_failure(int peer, const Status& status) override;
  void on_peer_left(int peer) override { on_leave(peer); }
  // transport::ControlListener
  void on_failure(const Status& cause) override;
  void on_leave(int rank) override;
  void on_good_bye_heard() override { good_bye_heard_ = true; }
  // CallerProgress::Loop
  bool start_small_calls() noexcept override { return commands_.run_small_calls(); }
  bool advance() noexcept override;
  bool has_one_call_at_most() const noexcept override;
  bool is_quiet() const noexcept override;
  bool has_commands() const noexcept override { return !commands_.empty(); }
  void wake() noexcept override;
  void lie_down() noexcept override { sleeping_ = true; }
  void get_up() noexcept override;
  bool nap(std::chrono::nanoseconds time) noexcept override;

  void loop();
  bool turn();
  void sleep();
  bool run_ready(Clock::time_point end = Clock::time_point::max());
  void look_at_polled();
  void watch_descriptor(boost::asio::posix::stream_descriptor& descriptor, bool& waiting);
  void activate(std::shared_ptr<Operation> operation);
  void retire(Operation& operation) noexcept;

  // engine_messages.cpp
  void start_message(std::shared_ptr<Operation> operation, int peer, bool sending,
                     std::uint32_t tag);
  void decide_receives(Group& group, std::uint32_t tag);
  int next_source(const Group& group, std::uint32_t tag) const;
  void read_notices();
  void forget(const transport::Key& key);

  // engine_shutdown.cpp
  void end(const Farewell& farewell) noexcept;
  void finish_lingering(Clock::time_point until) noexcept;
  void end_operations(bool process_ends) noexcept;
  void record_trace(const Operation& operation) noexcept;
  void write_trace(std::vector<std::vector<std::byte>>& blobs) noexcept;

  const EngineOptions options_;
  std::chrono::milliseconds heartbeat_timeout_ = options_.heartbeat_timeout;
  const int rank_;
  const Logger logger_;
  const std::shared_ptr<Trace> trace_;
  ScratchCache scratch_;
  std::unique_ptr<boost::asio::io_context> context_;
  std::unique_ptr<transport::Transport> transport_;
  std::unique_ptr<transport::ControlPlane> control_;
  boost::asio::posix::stream_descriptor transport_descriptor_, wake_descriptor_;
  bool transport_waiting_ = false, wake_waiting_ = false;
  boost::asio::steady_timer watcher_;
  bool watching_ = false;
  std::vector<std::shared_ptr<WorkState>> watched_;

  CommandQueue commands_;
  CallRoom room_;
  std::atomic<bool> sleeping_{false};

  std::deque<std::coroutine_handle<>> ready_;
  std::vector<Polled*> polled_;
  Tables tables_;
  std::vector<std::shared_ptr<Operation>> retired_;
  std::vector<std::unique_ptr<NoticeReader>> notices_in_;
  Counters counters_;
  std::uint32_t next_group_ = 2;  ///< the world is group 1
  bool good_bye_heard_ = false, stopped_ = false;
  bool timeline_given_ = false;  ///< to rank 0

  const std::unique_ptr<FailurePropagator> failures_;
  const std::unique_ptr<StallMonitor> stalls_;
  const std::shared_ptr<CallerProgress> progress_ = std::make_shared<CallerProgress>();

  static constexpr std::size_t kLongBytes = 12 << 20;
  WorkerPool pool_, long_pool_;
  std::thread thread_;
};

}  // namespace tersum::runtime
