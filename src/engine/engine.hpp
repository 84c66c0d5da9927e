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
#include "src/engine/call_room.hpp"
#include "src/engine/command_queue.hpp"
#include "src/engine/group.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/scratch.hpp"
#include "src/engine/work_state.hpp"
#include "src/engine/worker_pool.hpp"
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
  int connections = 1;  ///< to each rank on another host
  std::chrono::milliseconds timeout{300'000};
  std::chrono::milliseconds shutdown_timeout{10'000};
  std::chrono::milliseconds heartbeat_timeout{5'000};
  std::chrono::milliseconds stall_warning{10'000};  ///< 0: none
  bool relays = false;  ///< other ranks talk through this one, so it stays until they have left
  std::optional<boost::asio::ip::address> outer_address;  ///< see ControlPlane
  std::string trace_directory;
  std::vector<int> hosts;  ///< by rank: equal for those that share one
};

/// Brings the operations of a group together, and among them those of one number.
struct KeyOrder {
  bool operator()(const transport::Key& a, const transport::Key& b) const noexcept {
    return std::tie(a.communicator, a.operation, a.slice, a.hop) <
           std::tie(b.communicator, b.operation, b.slice, b.hop);
  }
};
template <class Value>
using ByKey = std::map<transport::Key, Value, KeyOrder>;

/// The entries of one group, and of one operation of it.
template <class Value>
auto of_group(const ByKey<Value>& map, std::uint32_t group) {
  return std::ranges::subrange(map.lower_bound({group, 0, 0, 0}),
                               map.upper_bound({group, ~0u, kWholeGroup, ~std::uint64_t{0}}));
}
template <class Value>
auto of_operation(const ByKey<Value>& map, std::uint32_t group, std::uint64_t number) {
  return std::ranges::subrange(map.lower_bound({group, 0, number, 0}),
                               map.upper_bound({group, ~0u, number, ~std::uint64_t{0}}));
}

class Engine;

/// The engine's thread has it. While callers make one small call after the other and wait for each,
/// that thread lends it out: then who waits drives the engine, as a guest, and no call takes a
/// switch of threads. Works keep the baton, and may outlive the engine.
struct Baton {
  std::mutex mutex;                  ///< whose owner has the baton
  Engine* engine = nullptr;          ///< while it runs; for who has the baton
  std::atomic<bool> lent{false};     ///< the engine's thread just looks in from time to time
  std::atomic<bool> wanted{false};   ///< by the engine's thread: guests let it go first
  std::atomic<bool> asked{false};    ///< somebody has made a small call, and waited for it at once
  std::atomic<bool> knocked{false};  ///< such a caller is there now, and would start its call
};

/// Of a small call. Who waits for it drives the engine, if that is lent out, for a short time.
class SmallCallWork final : public WorkState {
 public:
  explicit SmallCallWork(std::shared_ptr<Baton> baton) : baton_(std::move(baton)) {}

  /// The call returns now. The engine's thread may have had the core since it began.
  void hand_out() noexcept { handed_out_ = Clock::now(); }

  bool wait_for(std::chrono::nanoseconds timeout) override;
  void on_complete(std::function<void(const Status&)> callback) override;

 private:
  const std::shared_ptr<Baton> baton_;
  Clock::time_point handed_out_{};
  std::atomic<bool> has_callbacks_{false};  ///< which belong on the engine's thread
};

/// An event loop on Boost.Asio: commands from any thread, transport progress, resumed coroutines,
/// control news and timers; it spins a little, then sleeps on descriptors. Calls marked [any
/// thread] may come from anywhere; the others belong to who drives it: the engine's thread, or for
/// a moment a guest (Baton).
class Engine final : private transport::Listener, private transport::ControlListener {
 public:
  /// Takes over a connected context. `control` is null for worlds inside one process.
  Engine(const EngineOptions& options, std::unique_ptr<boost::asio::io_context> context,
         std::unique_ptr<transport::Transport> transport,
         std::unique_ptr<transport::ControlPlane> control, int rank,
         const std::vector<std::vector<std::byte>>& addresses, Logger logger,
         std::shared_ptr<Trace> trace);
  ~Engine() override;

  /// Runs `command` on the engine's thread, soon. While the engine is lent out, who makes a small
  /// call is expected to wait for it, and so to start it; if not, it starts a little later. [any
  /// thread]
  void submit(std::unique_ptr<Command> command) noexcept;
  /// For the works of small calls. [any thread]
  const std::shared_ptr<Baton>& baton() const noexcept { return baton_; }
  /// Drives the engine of `baton`, if that is lent out, until `work` is done or needs the engine's
  /// thread, at most until `end`. [any thread]
  static void drive_as_guest(Baton& baton, const WorkState& work, Clock::time_point end) noexcept;
  /// Has the engine's thread look for work now, if it has lent the engine out. [any thread]
  static void call_thread(Baton& baton) noexcept;
  /// Runs a callback of the program's: now, but if a guest drives here, soon on the engine's thread.
  /// [any thread]
  static void call_back(std::function<void()> callback);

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
  /// What is pending there, on all ranks, fails with Aborted: "rank 2 <reason>".
  void remove_group(std::uint32_t id, const std::string& reason = Farewell().reason);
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
  const std::shared_ptr<WorkState>& alarm() const noexcept { return alarm_; }
  ScratchCache& scratch() noexcept { return scratch_; }
  Trace& trace() const noexcept { return *trace_; }
  bool tracing() const noexcept { return trace_->enabled(); }
  const Logger& logger() const noexcept { return logger_; }
  const EngineOptions& options() const noexcept { return options_; }
  bool on_engine_thread() const noexcept { return driven_ == this; }
  /// True in the thread of any engine, which must not block.
  static bool on_any_engine_thread() noexcept;
  /// Error InvalidState there: `call` would block it.
  static void require_may_block(std::string_view call);
  /// In a forked child, whose only thread may be a copy of an engine's, but is none.
  static void forget_engine_thread() noexcept;

 private:
  friend class Operation;
  struct Notice;        // to another engine
  struct NoticeReader;  // from another engine
  struct Early {
    int peer;
    Signature signature;
  };
  struct Question {  // "what have you done for this operation?"
    int peer;
    transport::Key key;
    CallKind kind;
    std::chrono::milliseconds waited;  // by the peer, which has logged it; or 0
  };
  struct LastCall {  // that has ended
    CallKind kind{};
    std::uint64_t number = 0;
    Clock::time_point ended{};
  };

  // transport::Listener
  Verdict on_arrival(int peer, const transport::Envelope& envelope, std::size_t bytes) override;
  void on_peer_failure(int peer, const Status& status) override;
  void on_peer_left(int peer) override { on_leave(peer); }
  // transport::ControlListener
  void on_failure(const Status& cause) override;
  void on_leave(int rank) override;
  void on_good_bye_heard() override { good_bye_heard_ = true; }

  void loop();
  bool turn();
  void sleep();
  void wake() noexcept;
  void get_up() noexcept;
  bool run_ready(Clock::time_point end = Clock::time_point::max());
  void look_at_polled();
  void watch_descriptor(boost::asio::posix::stream_descriptor& descriptor, bool& waiting);

  // engine_guests.cpp: who drives
  void take_baton() noexcept;
  void await_baton() noexcept;
  bool lend(bool knocked = false);
  void host(const WorkState& work, Clock::time_point end) noexcept;
  bool is_quiet() const noexcept;

  // engine_waits.cpp: time, and who is waited for
  void look_later(Operation& operation, Clock::time_point when);
  void schedule_tick();
  void tick();
  void make_up_for_pause(Clock::time_point from, Clock::time_point to);
  void look_at(Operation& operation, Clock::time_point now);
  void look_at_waiting(Operation& operation, Clock::duration waited);
  void let_go(Operation& operation);
  void time_out(Operation& operation);
  void leave_line(Operation& operation) noexcept;
  Clock::duration pace(const Operation& operation) const;
  Clock::duration drain_grace() const;
  std::string reason_of(const Operation& operation) const;
  std::string last_call() const;
  void ask(Operation& operation, std::chrono::milliseconds waited = {});
  void answer(const Question& question);
  void log_late(const Question& question, const std::string& text);
  void learn(const transport::Key& key, int peer, int about, std::string text);
  void check_answers(Clock::time_point now);

  void forget(const transport::Key& key);
  void activate(std::shared_ptr<Operation> operation);
  void start_message(std::shared_ptr<Operation> operation, int peer, bool sending,
                     std::uint32_t tag);
  void decide_receives(Group& group, std::uint32_t tag);
  int next_source(const Group& group, std::uint32_t tag) const;
  void on_body_failed(Operation& operation);
  void retire(Operation& operation) noexcept;
  void record_trace(const Operation& operation) noexcept;
  void fail_everything(const Status& cause);
  void tell(const Group& group, const transport::Key& key, const Status& status);
  void send_notice(int peer, const transport::Key& key, std::uint64_t hop,
                   const std::array<std::uint64_t, 4>& note, std::string text);
  bool has_root() const { return control_ && control_->has_root(); }
  Status has_left(const Group& group, const transport::Key& key, int rank) const;
  void read_notices();
  void apply_notice(const transport::Key& key, const Status& status);
  void lose_peer(const Status& cause);
  void confirm_suspicion();
  void miss_peer(std::shared_ptr<Group> group, const transport::Key& key, int rank);
  void mismatch(Operation& operation, int peer, const Signature& theirs);
  void end(const Farewell& farewell) noexcept;
  void end_operations(bool process_ends) noexcept;
  void write_trace(std::vector<std::vector<std::byte>>& blobs) noexcept;

  const EngineOptions options_;
  const int rank_;
  const Logger logger_;
  const std::shared_ptr<Trace> trace_;
  ScratchCache scratch_;
  std::unique_ptr<boost::asio::io_context> context_;
  std::unique_ptr<transport::Transport> transport_;
  std::unique_ptr<transport::ControlPlane> control_;
  boost::asio::posix::stream_descriptor transport_descriptor_, wake_descriptor_;
  bool transport_waiting_ = false, wake_waiting_ = false;
  boost::asio::steady_timer ticker_, grace_, watcher_;
  Clock::time_point tick_at_ = Clock::time_point::max();  ///< of ticker_; max: it is not set
  bool watching_ = false;
  std::vector<std::shared_ptr<WorkState>> watched_;

  CommandQueue commands_;
  CallRoom room_;
  std::atomic<bool> sleeping_{false};

  std::deque<std::coroutine_handle<>> ready_;
  std::vector<Polled*> polled_;
  ByKey<std::shared_ptr<Operation>> active_;
  Agenda agenda_;  ///< all of active_, by when they are looked at next
  std::vector<std::shared_ptr<Operation>> retired_;
  std::unordered_map<std::uint32_t, std::shared_ptr<Group>> groups_;
  std::unordered_set<std::uint32_t> closed_groups_;
  ByKey<boost::container::small_vector<Early, 3>> early_;
  std::vector<std::unique_ptr<NoticeReader>> notices_in_;
  std::vector<Question> questions_;
  std::unordered_map<int, Clock::time_point> unanswered_;  ///< since when, by world rank
  LastCall last_call_;
  std::vector<LastCall> heard_;  ///< of each rank's last message
  std::size_t in_flight_ = 0;                              ///< of active_, but for undecided ones
  Clock::time_point busy_since_;
  Clock::duration busy_{0};  ///< before that
  std::uint64_t calls_ = 0;
  Counters counters_;
  const std::shared_ptr<WorkState> alarm_ = std::make_shared<WorkState>();
  Clock::time_point late_logged_;  ///< that others wait for this rank
  std::vector<std::pair<transport::Key, Status>> early_notices_;  ///< for groups not added yet
  std::uint32_t next_group_ = 2;                                  ///< the world is group 1
  std::unordered_map<int, Clock::time_point> left_;
  std::vector<Status> blamed_;  ///< why groups have failed here, the first time by each other rank
  Status job_failure_;
  Status suspicion_;  ///< a lost peer that the control plane has not confirmed yet
  bool good_bye_heard_ = false, stopped_ = false;
  bool timeline_given_ = false;  ///< to rank 0

  static constexpr std::size_t kLongBytes = 12 << 20;
  WorkerPool pool_, long_pool_;
  std::thread thread_;

  static thread_local Engine* driven_;  ///< by this thread
  const std::shared_ptr<Baton> baton_ = std::make_shared<Baton>();
  Clock::time_point lends_until_{};
  bool has_guest_ = false;
  std::vector<std::function<void()>> callbacks_;  ///< from guests, for the engine's thread
};

}  // namespace tersum::runtime
