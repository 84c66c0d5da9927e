#include "src/engine/engine.hpp"

#include <poll.h>
#include <pthread.h>
#include <fcntl.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "src/engine/failure_propagator.hpp"
#include "src/engine/notice.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum::runtime {
namespace {

// Timers and control sockets are looked at after so many turns or so much time, whichever comes
// first: one turn may hold large copies.
constexpr int kPollTurns = 16;
constexpr int kRunsPerLook = 16;  // coroutines that run between looks at the clock
constexpr auto kPollInterval = std::chrono::milliseconds(1);
constexpr auto kWatchInterval = std::chrono::microseconds(100);  // of work that ends on a device

}  // namespace

Engine::Engine(const EngineOptions& options, std::unique_ptr<boost::asio::io_context> context,
               std::unique_ptr<transport::Transport> transport,
               std::unique_ptr<transport::ControlPlane> control, int rank,
               const std::vector<std::vector<std::byte>>& addresses, Logger logger,
               std::shared_ptr<Trace> trace)
    : options_(options),
      rank_(rank),
      logger_(std::move(logger)),
      trace_(std::move(trace)),
      context_(std::move(context)),
      transport_(std::move(transport)),
      control_(std::move(control)),
      transport_descriptor_(*context_),
      wake_descriptor_(*context_),
      watcher_(*context_),
      failures_(std::make_unique<FailurePropagator>(*this, tables_, control_.get(), rank)),
      stalls_(std::make_unique<StallMonitor>(*this, tables_, *failures_, rank)),
      pool_(options.threads),
      long_pool_(options.threads) {
  transport_->connect(rank, addresses, *this);
  const int wake = ::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (wake < 0) throw Error(Code::System, std::string("eventfd: ") + std::strerror(errno));
  wake_descriptor_.assign(wake);
  transport_descriptor_.assign(::fcntl(transport_->descriptor(), F_DUPFD_CLOEXEC, 0));
  thread_ = std::thread([this] { loop(); });
}

Engine::~Engine() {
  if (!thread_.joinable()) return;
  leave();
  join();
}

void Engine::submit(std::unique_ptr<Command> command) noexcept {
  const bool is_small_call = command->is_small_call;
  const bool is_alone = commands_.push(std::move(command));
  if (!(is_small_call && is_alone && progress_->is_handed_off())) wake();
}

void Engine::wake() noexcept {
  if (sleeping_.exchange(false, std::memory_order_seq_cst)) {
    const std::uint64_t one = 1;
    [[maybe_unused]] auto written = ::write(wake_descriptor_.native_handle(), &one, sizeof(one));
  }
}

void Engine::require_may_block(std::string_view call) {
  if (!on_any_engine_thread()) return;
  throw Error(Code::InvalidState,
              std::string(call) +
                  " would block in a completion callback, whose thread moves everything on: use "
                  "on_complete() there, or let another thread wait");
}

// ---- the loop ----

void Engine::loop() {
  ::pthread_setname_np(::pthread_self(), "tersum-engine");
  progress_->attach(*this);
  if (control_) control_->start(*this);
  auto idle_since = Clock::now(), polled = idle_since;
  int turns = 0;
  bool spin_pays = true;  // not between the packets of a slow link
  while (!stopped_) {
    progress_->hand_off_if_requested();
    bool busy = turn();
    auto now = Clock::now();
    if (++turns == kPollTurns || !busy || now - polled >= kPollInterval) {
      context_->restart();
      busy |= context_->poll() > 0;
      now = polled = Clock::now();
      turns = 0;
    }
    if (!busy && !progress_->hand_off()) {
      if (spin_pays && now - idle_since < options_.spin) {
        std::this_thread::yield();  // who has work for this core goes first
        continue;
      }
      sleep();
      spin_pays = Clock::now() - idle_since < 2 * options_.spin;
    }
    idle_since = busy ? now : Clock::now();
  }
  retired_.clear();
  progress_->detach();
}

/// One round over everything that can have work, and not much longer than kPollInterval, however
/// much there is: heartbeats have to go out. True if there was any.
bool Engine::turn() {
  const auto end = Clock::now() + kPollInterval;
  bool busy = commands_.run_until(end);
  if (stopped_) return busy;
  busy |= run_ready(end);
  busy |= transport_->progress();
  read_notices();
  busy |= run_ready(end);
  retired_.clear();
  look_at_polled();
  return busy || !polled_.empty();
}

void Engine::look_at_polled() {
  if (polled_.empty()) return;
  const auto looked_at = std::exchange(polled_, {});  // what they resume may add more
  for (Polled* polled : looked_at)
    if (!polled->look()) polled_.push_back(polled);
  // Where cores are too few to spin on, the threads that feed the GPU may need this one.
  if (options_.spin.count() == 0 && ready_.empty()) std::this_thread::yield();
}

bool Engine::run_ready(Clock::time_point end) {
  const bool any = !ready_.empty();
  for (int ran = 1; !ready_.empty(); ++ran) {
    const auto handle = ready_.front();
    ready_.pop_front();
    handle.resume();
    if (ran % kRunsPerLook == 0 && Clock::now() >= end) break;
  }
  return any;
}

void Engine::watch_descriptor(boost::asio::posix::stream_descriptor& descriptor, bool& waiting) {
  if (waiting) return;
  waiting = true;
  descriptor.async_wait(boost::asio::posix::stream_descriptor::wait_read,
                        [&waiting](const boost::system::error_code&) { waiting = false; });
}

void Engine::sleep() {
  sleeping_.store(true, std::memory_order_seq_cst);
  if (!commands_.empty() || !ready_.empty()) {
    // Work has come in the meantime.
  } else if (transport_->arm()) {
    watch_descriptor(transport_descriptor_, transport_waiting_);
    watch_descriptor(wake_descriptor_, wake_waiting_);
    context_->restart();
    context_->run_one();
  } else {
    std::this_thread::yield();  // the transport has to be polled: let a peer on this core run first
  }
  get_up();
}

void Engine::get_up() noexcept {
  sleeping_.store(false, std::memory_order_seq_cst);
  std::uint64_t count = 0;
  [[maybe_unused]] auto got = ::read(wake_descriptor_.native_handle(), &count, sizeof(count));
}

void Engine::watch(std::shared_ptr<WorkState> work) {
  submit(make_command([this, work = std::move(work)]() mutable {
    watched_.push_back(std::move(work));
    look_at_watched();
  }));
}

void Engine::look_at_watched() {
  const auto looked_at = std::exchange(watched_, {});  // callbacks may submit more
  for (const auto& work : looked_at)
    if (!work->look()) watched_.push_back(work);
  if (watched_.empty() || watching_) return;
  watching_ = true;
  watcher_.expires_after(kWatchInterval);
  watcher_.async_wait([this](const boost::system::error_code& error) {
    watching_ = false;
    if (!error) look_at_watched();
  });
}

// ---- for callers that drive ----

bool Engine::advance() noexcept {
  bool busy = run_ready();
  busy |= transport_->progress();
  busy |= run_ready();
  retired_.clear();
  return busy;
}

bool Engine::has_one_call_at_most() const noexcept {
  return tables_.active.size() <= 1 && notices_in_.empty() && !stalls_->has_questions() &&
         polled_.empty();
}

bool Engine::is_quiet() const noexcept {
  return has_one_call_at_most() && tables_.active.empty() && ready_.empty() && watched_.empty();
}

bool Engine::nap(std::chrono::nanoseconds time) noexcept {
  pollfd call{wake_descriptor_.native_handle(), POLLIN, 0};
  const timespec limit{0, time.count()};
  return ::ppoll(&call, 1, &limit, nullptr) > 0;
}

// ---- failures and stalls ----

void Engine::fail_operation(Group& group, const transport::Key& key, const Status& status,
                            bool tell) {
  failures_->fail_operation(group, key, status, tell);
}

void Engine::fail_group(Group& group, const Status& status, bool tell) {
  failures_->fail_group(group, status, tell);
}

void Engine::on_peer_failure(int peer, const Status& status) {
  failures_->on_peer_failure(peer, status);
}

void Engine::on_failure(const Status& cause) {
  failures_->fail_job(cause);
}

void Engine::on_leave(int rank) {
  stalls_->on_sign_of_life(rank);
  failures_->on_leave(rank);
}

const std::shared_ptr<WorkState>& Engine::alarm() const noexcept {
  return failures_->alarm();
}

Activity Engine::activity() const {
  return stalls_->activity();
}

// ---- groups and operations ----

void Engine::add_group(std::shared_ptr<Group> group) {
  Group& added = *group;
  failures_->pass_job_failure(added, !stopped_);
  tables_.groups.emplace(added.id(), std::move(group));
  for (const auto& [key, arrivals] : of_group(tables_.early, added.id()))
    for (const auto& [peer, signature] : arrivals) added.on_early(key, peer);
  failures_->apply_early_notices();
}

namespace {
constexpr std::uint32_t kMeetingBit = 0x8000;
}

std::uint32_t Engine::new_group_id() noexcept {
  if (next_group_ >= kMeetingBit) return 0;
  return static_cast<std::uint32_t>(rank_) << 16 | next_group_++;
}

std::uint32_t Engine::meeting_id(std::uint64_t digest) noexcept {
  return static_cast<std::uint32_t>(digest >> 32) | kMeetingBit;
}

void Engine::follow_group_timeouts() {
  heartbeat_timeout_ = EngineOptions().heartbeat_timeout;
  for (const auto& [id, group] : tables_.groups)
    if (group->leads_timeouts)
      heartbeat_timeout_ = std::max(heartbeat_timeout_, group->timeout.load());
  if (control_) control_->set_heartbeat_timeout(heartbeat_timeout_);
}

void Engine::remove_group(std::uint32_t id, const std::string& reason) {
  auto it = tables_.groups.find(id);
  if (it == tables_.groups.end()) return;
  const auto running = of_group(tables_.active, id) | std::views::values;
  if (!running.empty() && std::ranges::all_of(running, &Operation::lingers)) {
    auto& on_end = running.front()->on_end;
    on_end = [this, id, reason, earlier = std::move(on_end)](const Status& outcome) {
      if (earlier) earlier(outcome);
      submit(make_command([this, id, reason] { remove_group(id, reason); }));
    };
    return;
  }
  auto group = it->second;
  const Status status = failures_->cause_of_removal(*group, reason);
  std::vector<std::uint64_t> unread;
  for (const auto& [key, arrivals] : of_group(tables_.early, id)) unread.push_back(key.operation);
  // Here, or on a peer that waits for a call that will not come.
  const bool pending = !of_group(tables_.active, id).empty() || !unread.empty();
  const bool is_news = !pending && group->failure().is_ok();
  pending ? failures_->close_group(*group, status) : fail_group(*group, status, false);
  for (std::uint64_t operation : unread) forget(id, operation);
  tables_.groups.erase(id);
  if (id & kMeetingBit) return;  // those ids may come again
  tables_.closed_groups.emplace(id, is_news ? status : Status::ok());
}

void Engine::start(std::shared_ptr<Operation> operation) {
  const std::uint64_t number = operation->group().next_operation++;
  start(std::move(operation), number, 0);
}

void Engine::start_slices(const std::vector<std::shared_ptr<Operation>>& slices) {
  Group& group = slices.front()->group();
  const std::uint64_t number = group.next_operation++;
  std::uint32_t index = 0;
  for (const auto& slice : slices) start(slice, number, index++);
  // What failed at its start, by early news of a peer, could not take later slices along.
  const auto failed = std::find_if(slices.begin(), slices.end(),
                                   [](const auto& slice) { return !slice->cause_.is_ok(); });
  if (failed == slices.end()) return;
  const Status cause = (*failed)->cause_;
  for (const auto& slice : slices) slice->fail(cause);
}

void Engine::start(std::shared_ptr<Operation> operation, std::uint64_t number,
                   std::uint32_t slice) {
  Group& group = operation->group();
  operation->key_ = {group.id(), slice, number, 0};
  Status failure = group.failure();
  if (auto it = group.doomed.find(operation->key_); it != group.doomed.end()) {
    failure = it->second;
    group.doomed.erase(it);
  }
  if (!failure.is_ok()) {
    operation->undecided_ = false;
    operation->cause_ = failure.at(operation->name());
    operation->body_ended_ = true;
    forget(operation->key_);
    retire(*operation);
    return;
  }
  activate(std::move(operation));
}

void Engine::activate(std::shared_ptr<Operation> operation) {
  Operation& started = *operation;
  tables_.active.emplace(started.key_, std::move(operation));
  stalls_->watch(started);
  if (started.undecided_) return;
  stalls_->on_start(started);
  failures_->remember_spec(started);
  if (NvtxRange::is_recorded()) started.range_.begin(started.described());
  std::optional<EarlyMessage> other;
  if (const auto arrivals = tables_.early.extract(started.key_); !arrivals.empty()) {
    const auto found = std::ranges::find_if(arrivals.mapped(), [&](const EarlyMessage& early) {
      return started.group().index_of(early.peer) >= 0 && early.signature != started.signature_;
    });
    if (found != arrivals.mapped().end()) other = *found;
  }
  // Until that peer has failed it, it must not take the peer's messages for its own.
  if (other && FailurePropagator::lacks_spec(started.signature_, other->signature))
    forget(started.key_);
  started.drive();
  if (other) failures_->mismatch(started, started.group().index_of(other->peer), other->signature);
}

/// Called when nothing of the operation is in use any more: its Work completes.
void Engine::retire(Operation& operation) noexcept {
  auto self = operation.shared_from_this();
  if (operation.line_ != nullptr && tables_.active.erase(operation.key_) > 0) {
    stalls_->on_end(operation);
    if (!operation.cause_.is_ok()) forget(operation.key_);
  }
  if (operation.takes_room) room_.leave();
  if (!operation.cause_.is_ok()) operation.restore_outputs();
  operation.scratch_.release();
  record_trace(operation);
  operation.stage_range_.end();
  operation.range_.end();
  if (operation.on_end) operation.on_end(operation.cause_);
  if (!operation.cause_.is_ok()) ++counters().failed_calls;
  operation.work_->complete(operation.cause_);
  operation.body_ = nullptr;
  operation.on_end = nullptr;
  retired_.push_back(std::move(self));
  failures_->look_at_closing();
}

}  // namespace tersum::runtime
