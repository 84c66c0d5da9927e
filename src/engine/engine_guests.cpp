// Who drives the engine: its own thread, or a guest, which is a caller that waits for a small call.
// A guest runs nothing but such calls and the transport. It leaves as soon as there is anything else
// to do, or nothing happens.
#include <poll.h>
#include <pthread.h>
#include <sched.h>

#include <algorithm>
#include <csignal>
#include <ctime>

#include "src/engine/engine.hpp"

namespace tersum::runtime {
namespace {

using namespace std::chrono_literals;

// From look to look: longer while guests go on driving, as each look takes a core from them. A small
// call that nobody waits for starts at the first or second one.
constexpr std::chrono::nanoseconds kLoans[] = {250us, 250us, 500us, 1ms, 1ms, 1ms, 1ms};
constexpr auto kLendingTime = 1ms;    // after the last wait that came at once
constexpr auto kAtOnce = 20us;        // from a call to its wait
constexpr auto kLongestIdle = 200us;  // of a guest while nothing happens
constexpr auto kHesitation = 20us;    // of one that finds the engine's thread looking in
constexpr auto kAnswerTime = 5us;     // of a peer that has a core
constexpr auto kLoneYield = 3us;      // at most, if nobody else wants the core
constexpr auto kMoveInterval = 2ms;   // at least, from one move to another core to the next
// A rank that waits, too, gives a core back within this time. Others can keep it for milliseconds: if
// yields take longer on average, guests sleep instead for a while.
constexpr auto kLongestYield = 500us;
constexpr auto kCrowdedTime = 50ms;
constexpr int kYields = 32;  // that the average is of
constexpr auto kForever = std::chrono::hours(24 * 365);

/// What guests of this thread have learned about its core when they yielded.
struct Core {
  bool has_other_ranks = false;  ///< they need it to answer
  Clock::duration yield{};       ///< takes so long on average
  Clock::time_point yields_from{}, moves_from{};
  Clock::time_point woken{};  ///< from its last sleep for a small call

  /// Yields, and returns when the core has come back.
  Clock::time_point step_aside(Clock::time_point now) noexcept {
    std::this_thread::yield();
    const auto back = Clock::now();
    yield += (back - now - yield) / kYields;
    if (yield > kLongestYield) yields_from = back + kCrowdedTime;
    return back;
  }
};
constinit thread_local Core this_core;

/// The kernel puts threads that wake each other on one core, and parts them only after milliseconds.
/// So where the ranks of a host need all cores, a guest that shares one goes to the core of its rank.
/// It is not bound there.
void take_own_core(const std::vector<int>& hosts, int rank) noexcept {
  const auto own = hosts.begin() + rank;
  cpu_set_t allowed, one;
  if (::sched_getaffinity(0, sizeof(allowed), &allowed) != 0) return;
  const int cores = CPU_COUNT(&allowed);
  if (std::ranges::count(hosts, *own) < cores) return;
  int core = 0;
  for (auto seat = std::count(hosts.begin(), own, *own) % cores;; ++core)
    if (CPU_ISSET(core, &allowed) && seat-- == 0) break;
  if (core == ::sched_getcpu()) return;
  CPU_ZERO(&one);
  CPU_SET(core, &one);
  if (::sched_setaffinity(0, sizeof(one), &one) == 0)
    ::sched_setaffinity(0, sizeof(allowed), &allowed);
}

/// A caller that the engine's thread has woken may have taken that thread's core, before it could
/// lend the engine. That would happen again with every call. So the caller knocks and steps aside.
void knock(Baton& baton, const WorkState& work, Clock::time_point now) noexcept {
  if (now - this_core.woken > kLendingTime || now < this_core.yields_from) return;
  baton.knocked = true;
  for (const auto end = now + kHesitation; !baton.lent && !work.done() && now < end;)
    now = this_core.step_aside(now);
  baton.knocked = false;
}

/// While a guest drives, its thread takes no signals and cannot be cancelled: handlers may call
/// exit() or fork(), which need the engine. Signals that tell of a crash come at once.
class Undisturbed {
 public:
  Undisturbed() noexcept {
    sigset_t signals;
    ::sigfillset(&signals);
    for (const int crash : {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGTRAP, SIGABRT, SIGSYS})
      ::sigdelset(&signals, crash);
    ::pthread_sigmask(SIG_BLOCK, &signals, &signals_before_);
    ::pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_before_);
  }
  ~Undisturbed() {
    ::pthread_setcancelstate(cancel_before_, nullptr);
    ::pthread_sigmask(SIG_SETMASK, &signals_before_, nullptr);
  }
  Undisturbed(const Undisturbed&) = delete;
  Undisturbed& operator=(const Undisturbed&) = delete;

 private:
  sigset_t signals_before_{};
  int cancel_before_ = 0;
};

}  // namespace

constinit thread_local Engine* Engine::driven_ = nullptr;

bool Engine::on_any_engine_thread() noexcept {
  return driven_ != nullptr;
}

void Engine::forget_engine_thread() noexcept {
  driven_ = nullptr;
}

void Engine::require_may_block(std::string_view call) {
  if (driven_ == nullptr) return;
  throw Error(Code::InvalidState,
              std::string(call) +
                  " would block in a completion callback, whose thread moves everything on: use "
                  "on_complete() there, or let another thread wait");
}

// ---- the engine's thread ----

void Engine::take_baton() noexcept {
  baton_->wanted = true;
  baton_->mutex.lock();
  baton_->wanted = false;
}

/// Until the engine's thread is called, or finds that no guest drives; timers cannot wait for long.
void Engine::await_baton() noexcept {
  pollfd call{wake_descriptor_.native_handle(), POLLIN, 0};
  for (const auto loan : kLoans) {
    const timespec time{0, loan.count()};
    if (::ppoll(&call, 1, &time, nullptr) > 0) break;
    if (baton_->asked.exchange(false))
      lends_until_ = Clock::now() + kLendingTime;
    else if (baton_->mutex.try_lock())
      return;
  }
  take_baton();
}

/// Lets guests drive for a moment if callers have waited lately and nothing is under way. False if
/// not. One that has `knocked` sees to the commands that wait.
bool Engine::lend(bool knocked) {
  const auto now = Clock::now();
  if (baton_->asked.exchange(false)) lends_until_ = now + kLendingTime;
  if (now >= lends_until_ || !is_quiet() || !(knocked || commands_.empty())) {
    baton_->lent = false;
    return false;
  }
  sleeping_ = true;
  baton_->lent = true;
  if (knocked || commands_.empty()) {
    baton_->mutex.unlock();
    await_baton();
  }
  get_up();
  for (const auto& callback : std::exchange(callbacks_, {})) callback();
  return true;
}

// ---- guests ----

void Engine::drive_as_guest(Baton& baton, const WorkState& work, Clock::time_point end) noexcept {
  if (!baton.lent || driven_ != nullptr) return;  // a callback may look at a work, without waiting
  const Undisturbed undisturbed;                  // until the baton has gone back
  std::unique_lock lock(baton.mutex, std::defer_lock);
  const auto until = std::min(end, Clock::now() + kHesitation);
  while (baton.wanted || !lock.try_lock()) {
    if (!baton.lent || work.done() || Clock::now() >= until) return;  // who has it sees the call
    std::this_thread::yield();
  }
  if (baton.engine != nullptr) baton.engine->host(work, end);
}

void Engine::call_thread(Baton& baton) noexcept {
  if (!baton.lent || driven_ != nullptr) return;
  const std::unique_lock lock(baton.mutex, std::try_to_lock);  // who has it sees what there is
  if (lock && baton.engine != nullptr) baton.engine->wake();
}

void Engine::host(const WorkState& work, Clock::time_point end) noexcept {
  driven_ = this;
  has_guest_ = true;
  auto moved = Clock::now();
  while (!work.done() && commands_.run_small_calls()) {
    bool busy = run_ready();
    busy |= transport_->progress();
    busy |= run_ready();
    retired_.clear();
    const bool is_alone = active_.size() <= 1 && notices_in_.empty() && questions_.empty() &&
                          polled_.empty() && callbacks_.empty();
    const auto now = Clock::now();
    if (busy) moved = now;
    const auto leaves = std::min(end, moved + kLongestIdle);
    if (work.done() || !is_alone || baton_->wanted || now >= leaves) break;
    if (busy || (!this_core.has_other_ranks && now - moved < kAnswerTime)) continue;
    if (now < this_core.yields_from && transport_->arm()) {  // who sleeps gets it back sooner
      pollfd news[] = {{transport_descriptor_.native_handle(), POLLIN, 0},
                       {wake_descriptor_.native_handle(), POLLIN, 0}};
      const timespec time{0, std::chrono::nanoseconds(leaves - now).count()};
      ::ppoll(news, std::size(news), &time, nullptr);
      continue;
    }
    const auto back = this_core.step_aside(now);
    this_core.has_other_ranks = back - now > kLoneYield && back - now <= kLongestYield;
    if (this_core.has_other_ranks && back >= this_core.moves_from) {
      this_core.moves_from = back + kMoveInterval;
      take_own_core(options_.hosts, rank_);
    }
  }
  if (!is_quiet() || !commands_.empty()) wake();
  has_guest_ = false;
  driven_ = nullptr;
}

bool Engine::is_quiet() const noexcept {
  return active_.empty() && ready_.empty() && notices_in_.empty() && questions_.empty() &&
         polled_.empty() && watched_.empty() && callbacks_.empty();
}

void Engine::call_back(std::function<void()> callback) {
  if (driven_ != nullptr && driven_->has_guest_)
    driven_->callbacks_.push_back(std::move(callback));
  else
    callback();
}

// ---- their works ----

bool SmallCallWork::wait_for(std::chrono::nanoseconds timeout) {
  if (has_callbacks_) {
    if (!done()) Engine::call_thread(*baton_);
    return WorkState::wait_for(timeout);
  }
  const auto now = Clock::now();
  const bool is_at_once = now - handed_out_ < kAtOnce;
  if (is_at_once) baton_->asked = true;
  if (done()) return WorkState::wait_for(timeout);
  const auto end = now + std::min<std::chrono::nanoseconds>(timeout, kForever);
  if (is_at_once && !baton_->lent && end - now > kHesitation) knock(*baton_, *this, now);
  Engine::drive_as_guest(*baton_, *this, end);
  if (done()) return WorkState::wait_for(timeout);
  const bool ended = WorkState::wait_for(timeout > kForever ? timeout : end - Clock::now());
  this_core.woken = Clock::now();
  return ended;
}

void SmallCallWork::on_complete(std::function<void(const Status&)> callback) {
  has_callbacks_ = true;
  WorkState::on_complete(std::move(callback));
  if (!done()) Engine::call_thread(*baton_);
}

}  // namespace tersum::runtime
