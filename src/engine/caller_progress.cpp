#include "src/engine/caller_progress.hpp"

#include <pthread.h>

#include <algorithm>
#include <csignal>
#include <thread>
#include <utility>

namespace tersum::runtime {
namespace {

using namespace std::chrono_literals;

// From check to check of the engine's thread: longer while callers go on driving, as each check
// takes a core from them. A small call that nobody waits for starts at the first or second one.
constexpr std::chrono::nanoseconds kHandOffs[] = {250us, 250us, 500us, 1ms, 1ms, 1ms, 1ms};
constexpr auto kHandOffTime = 1ms;    // after the last wait that came at once
constexpr auto kAtOnce = 20us;        // from a call to its wait
constexpr auto kLongestIdle = 200us;  // of a caller that drives while nothing happens
constexpr auto kHesitation = 20us;    // of one that finds the lock taken
constexpr auto kForever = std::chrono::hours(24 * 365);

/// When this thread was last woken from its wait for a small call.
constinit thread_local CallerProgress::Clock::time_point last_woken{};

/// While a caller drives, its thread takes no signals and cannot be cancelled: handlers may call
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

constinit thread_local CallerProgress* CallerProgress::driven_ = nullptr;

// ---- the engine's thread ----

void CallerProgress::attach(Loop& loop) noexcept {
  take_lock();
  loop_ = &loop;
  driven_ = this;
}

void CallerProgress::detach() noexcept {
  loop_ = nullptr;
  lock_.unlock();
}

void CallerProgress::take_lock() noexcept {
  wanted_ = true;
  lock_.lock();
  wanted_ = false;
}

/// When the engine's thread is woken, or finds that no caller drives; timers cannot wait for long.
void CallerProgress::take_lock_back(Loop& loop) noexcept {
  for (const auto time : kHandOffs) {
    if (loop.nap(time)) break;
    if (waited_.exchange(false))
      hands_off_until_ = Clock::now() + kHandOffTime;
    else if (lock_.try_lock())
      return;
  }
  take_lock();
}

bool CallerProgress::hand_off(bool requested) {
  Loop& loop = *loop_;
  const auto now = Clock::now();
  if (waited_.exchange(false)) hands_off_until_ = now + kHandOffTime;
  if (now >= hands_off_until_ || !loop.is_quiet() || (!requested && loop.has_commands())) {
    handed_off_ = false;
    return false;
  }
  loop.lie_down();
  handed_off_ = true;
  if (requested || !loop.has_commands()) {
    lock_.unlock();
    take_lock_back(loop);
  }
  loop.get_up();
  for (const auto& callback : std::exchange(callbacks_, {})) callback();
  return true;
}

// ---- callers ----

/// A caller that the engine's thread has woken may have taken that thread's core, before it could
/// hand the lock off. That would happen again with every call. So the caller asks, and yields.
void CallerProgress::request(const WorkState& work, Clock::time_point now) noexcept {
  if (now - last_woken > kHandOffTime) return;
  requested_ = true;
  const auto end = now + kHesitation;
  while (!handed_off_ && !work.done() && Clock::now() < end) std::this_thread::yield();
  requested_ = false;
}

/// If the lock is handed off.
void CallerProgress::try_to_drive(const WorkState& work, Clock::time_point end) noexcept {
  if (!handed_off_ || drives_any()) return;  // a callback may look at a work, without waiting
  const Undisturbed undisturbed;             // until the lock has gone back
  std::unique_lock lock(lock_, std::defer_lock);
  const auto until = std::min(end, Clock::now() + kHesitation);
  while (wanted_ || !lock.try_lock()) {
    if (!handed_off_ || work.done() || Clock::now() >= until) return;  // who has it sees the call
    std::this_thread::yield();
  }
  if (loop_ != nullptr) drive(work, end);
}

/// Runs nothing but small calls and the transport: until `work` is done, there is anything else to
/// do, nothing happens, or `end` has come.
void CallerProgress::drive(const WorkState& work, Clock::time_point end) noexcept {
  Loop& loop = *loop_;
  driven_ = this;
  caller_drives_ = true;
  auto moved = Clock::now();
  while (!work.done() && loop.start_small_calls()) {
    const bool busy = loop.advance();
    const bool is_alone = loop.has_one_call_at_most() && callbacks_.empty();
    const auto now = Clock::now();
    if (busy) moved = now;
    if (work.done() || !is_alone || wanted_ || now >= std::min(end, moved + kLongestIdle)) break;
    if (!busy) std::this_thread::yield();  // the peer may need this core to answer
  }
  if (!loop.is_quiet() || !callbacks_.empty() || loop.has_commands()) loop.wake();
  caller_drives_ = false;
  driven_ = nullptr;
}

/// Has the engine's thread look for work now, if it has handed the lock off.
void CallerProgress::wake_engine() noexcept {
  if (!handed_off_ || drives_any()) return;
  const std::unique_lock lock(lock_, std::try_to_lock);  // who has it sees what there is
  if (lock && loop_ != nullptr) loop_->wake();
}

void CallerProgress::call_back(std::function<void()> callback) {
  if (driven_ != nullptr && driven_->caller_drives_)
    driven_->callbacks_.push_back(std::move(callback));
  else
    callback();
}

// ---- their works ----

bool SmallCallWork::wait_for(std::chrono::nanoseconds timeout) {
  if (has_callbacks_) {
    if (!done()) progress_->wake_engine();
    return WorkState::wait_for(timeout);
  }
  const auto now = CallerProgress::Clock::now();
  const bool is_at_once = now - handed_out_ < kAtOnce;
  if (is_at_once) progress_->waited_ = true;
  if (done()) return WorkState::wait_for(timeout);
  const auto end = now + std::min<std::chrono::nanoseconds>(timeout, kForever);
  if (is_at_once && !progress_->is_handed_off() && end - now > kHesitation)
    progress_->request(*this, now);
  progress_->try_to_drive(*this, end);
  if (done()) return WorkState::wait_for(timeout);
  const bool ended =
      WorkState::wait_for(timeout > kForever ? timeout : end - CallerProgress::Clock::now());
  last_woken = CallerProgress::Clock::now();
  return ended;
}

void SmallCallWork::on_complete(std::function<void(const Status&)> callback) {
  has_callbacks_ = true;
  WorkState::on_complete(std::move(callback));
  if (!done()) progress_->wake_engine();
}

}  // namespace tersum::runtime
