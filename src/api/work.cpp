#include "tersum/work.hpp"

#include <cstdlib>
#include <utility>

#include "src/base/followers.hpp"
#include "src/engine/threads/callbacks.hpp"
#include "src/engine/engine.hpp"
#include "src/engine/stream_wait.hpp"
#include "src/engine/work_state.hpp"

namespace tersum {

Status WorkState::status() const {
  std::lock_guard lock(mutex_);
  return status_;
}

void WorkState::complete(const Status& status) noexcept {
  std::vector<std::function<void(const Status&)>> callbacks;
  std::shared_ptr<void> announced;  // who sees the end may call finish_callbacks() at once
  {
    std::lock_guard lock(mutex_);
    if (done_.load(std::memory_order_relaxed)) return;
    followers::note(status);  // before the program can hear of it and exit
    if (has_then_) announced = runtime::Callbacks::instance().announce();
    status_ = status;
    set_stage(status.is_ok() ? Stage::Done : Stage::Failed);
    done_.store(true, std::memory_order_release);
    callbacks.swap(callbacks_);
    ended_.notify_all();
  }
  if (callbacks.empty()) return;
  runtime::CallerProgress::call_back([callbacks = std::move(callbacks), status,
                                      announced = std::move(announced)]() mutable {
    // What callbacks use may be gone when the process exits, and so may be what they own.
    if (process::exits())
      return process::keep(std::make_shared<const decltype(callbacks)>(std::move(callbacks)));
    const unsigned generation = process::generation();
    for (auto& callback : callbacks) callback(status);
    // One of them has forked and returned in the child, whose only thread is now a copy of the
    // engine's. It ends here, and the child with it.
    if (generation != process::generation()) std::exit(EXIT_SUCCESS);
  });
}

bool WorkState::wait_for(std::chrono::nanoseconds timeout) {
  const auto ended = [this] { return done_.load(std::memory_order_relaxed); };
  std::unique_lock lock(mutex_);
  if (timeout > std::chrono::hours(24 * 365))
    ended_.wait(lock, ended);  // now + timeout would overflow
  else if (!ended_.wait_for(lock, timeout, ended))
    return false;
  const bool failed = !status_.is_ok();
  lock.unlock();
  if (failed) process::hold_if_it_exits();
  return true;
}

void WorkState::on_complete(std::function<void(const Status&)> callback) {
  {
    std::lock_guard lock(mutex_);
    if (!done_.load(std::memory_order_relaxed)) {
      callbacks_.push_back(std::move(callback));
      return;
    }
  }
  callback(status());
}

void WorkState::then(std::function<void(const Status&)> callback) {
  runtime::Callbacks::instance().prepare();
  has_then_ = true;
  on_complete([callback = std::move(callback)](const Status& status) mutable {
    runtime::Callbacks::instance().run(
        [callback = std::move(callback), status] { callback(status); });
  });
}

void WorkState::wait_on(Stream stream) {
  runtime::hold_until(stream, *this);
}

std::shared_ptr<WorkState> join(std::vector<std::shared_ptr<WorkState>> parts) {
  if (parts.size() == 1) return parts.front();
  struct Whole {
    std::shared_ptr<WorkState> work = std::make_shared<WorkState>();
    std::mutex mutex;
    std::size_t pending;
    Status failure;
  };
  const auto whole = std::make_shared<Whole>();
  whole->pending = parts.size();
  for (const auto& part : parts)
    part->on_complete([whole](const Status& status) {
      std::unique_lock lock(whole->mutex);
      if (whole->failure.is_ok()) whole->failure = status;
      if (--whole->pending > 0) return;
      lock.unlock();
      whole->work->complete(whole->failure);
    });
  return whole->work;
}

namespace {
/// Holds it during a call: callbacks may let go of the last handle, in whatever thread.
std::shared_ptr<WorkState> checked(std::shared_ptr<WorkState> state) {
  if (!state) throw Error(Code::InvalidState, "this Work is empty: it was not returned by a call");
  if (state->lost_in_fork())
    throw Error(Code::InvalidState,
                "this process was forked while the work was pending: it ends in the parent, wait "
                "for it there");
  return state;
}

/// For what blocks until the work has ended.
std::shared_ptr<WorkState> awaited(const std::shared_ptr<WorkState>& handle, const char* call) {
  auto state = checked(handle);
  if (!state->look()) runtime::Engine::require_may_block(call);
  return state;
}

void throw_failure(const WorkState& state) {
  if (Status status = state.status(); !status.is_ok()) throw Error(status);
}
}  // namespace

bool Work::done() const {
  return checked(state_)->look();
}

void Work::wait() const {
  const auto state = awaited(state_, "Work::wait()");
  state->wait();
  throw_failure(*state);
}

bool Work::wait(std::chrono::nanoseconds timeout) const {
  const bool blocks = timeout > std::chrono::nanoseconds(0);
  const auto state = blocks ? awaited(state_, "Work::wait()") : checked(state_);
  if (!state->wait_for(timeout)) return false;
  throw_failure(*state);
  return true;
}

void Work::wait_on(Stream stream) const {
  const auto state = checked(state_);
  if (!state->look()) state->wait_on(stream);
}

void Work::guard(Stream stream, std::function<void(const Status&)> callback) const {
  const auto state = checked(state_);
  if (!callback) throw Error(Code::InvalidArgument, "guard: the callback is empty");
  if (state->look()) return callback(state->status());
  runtime::guard_stream(stream, *state, std::move(callback));
}

Status Work::status() const {
  const auto state = checked(state_);
  state->look();
  return state->status();
}

Stage Work::stage() const {
  const auto state = checked(state_);
  state->look();
  return state->stage();
}

int Work::source() const {
  return checked(state_)->source();
}

void Work::on_complete(std::function<void(const Status&)> callback) const {
  const auto state = checked(state_);
  if (!callback) throw Error(Code::InvalidArgument, "on_complete: the callback is empty");
  state->on_complete(std::move(callback));
}

void Work::then(std::function<void(const Status&)> callback) const {
  const auto state = checked(state_);
  if (!callback) throw Error(Code::InvalidArgument, "then: the callback is empty");
  state->then(std::move(callback));
}

bool finish_callbacks(std::chrono::milliseconds timeout) {
  return runtime::Callbacks::instance().finish(timeout);
}

}  // namespace tersum
