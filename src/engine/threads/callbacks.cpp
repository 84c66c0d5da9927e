#include "src/engine/threads/callbacks.hpp"

#include <atomic>
#include <cstdlib>
#include <memory>
#include <thread>
#include <utility>

#include "src/base/process.hpp"
#include "tersum/error.hpp"

namespace tersum::runtime {
namespace {

constexpr std::chrono::seconds kPatience{10};  // of a thread without work
constexpr std::size_t kFewThreads = 4;
constexpr std::chrono::milliseconds kStandstill{20};

}  // namespace

Callbacks& Callbacks::instance() {
  struct Own {
    const unsigned generation = process::generation();
    Callbacks callbacks;
  };
  static std::atomic<Own*> current{nullptr};
  Own* own = current.load(std::memory_order_acquire);
  while (own == nullptr || own->generation != process::generation()) {
    auto made = std::make_unique<Own>();  // the parent's stays: its threads are not here
    if (current.compare_exchange_strong(own, made.get())) own = made.release();
  }
  return own->callbacks;
}

void Callbacks::prepare() {
  const std::lock_guard lock(mutex_);
  if (threads_ == 0 && !start_thread())
    throw Error(Code::System, "cannot start a thread for callbacks: raise the limit of threads");
}

bool Callbacks::start_thread() noexcept try {
  std::thread([this] { work(); }).detach();
  ++threads_;
  return true;
} catch (const std::exception&) {
  return false;
}

void Callbacks::run(std::function<void()> callback) {
  const std::lock_guard lock(mutex_);
  if (waiting_.empty()) moved_ = Clock::now();
  waiting_.push_back(std::move(callback));
  ++open_;
  if (busy_ == threads_) start_thread();
  given_.notify_one();
}

std::shared_ptr<void> Callbacks::announce() {
  {
    const std::lock_guard lock(mutex_);
    ++open_;
  }
  return {this, [](Callbacks* self) {
            const std::lock_guard lock(self->mutex_);
            if (--self->open_ == 0) self->ended_.notify_all();
          }};
}

bool Callbacks::finish(std::chrono::milliseconds timeout) {
  std::unique_lock lock(mutex_);
  return ended_.wait_for(lock, timeout, [this] { return open_ == 0; });
}

bool Callbacks::await_turn(std::unique_lock<std::mutex>& lock) {
  const auto is_last_idle = [this] { return busy_ + 1 == threads_; };
  for (;;) {
    if (!given_.wait_for(lock, kPatience, [this] { return !waiting_.empty(); })) {
      if (!is_last_idle()) return false;
      continue;
    }
    const Clock::time_point due = moved_ + kStandstill;
    if (busy_ < kFewThreads || !is_last_idle() || Clock::now() >= due) return true;
    given_.wait_until(lock, due);
  }
}

void Callbacks::work() {
  const unsigned generation = process::generation();
  std::unique_lock lock(mutex_);
  while (await_turn(lock)) {
    auto callback = std::move(waiting_.front());
    waiting_.pop_front();
    moved_ = Clock::now();
    if (++busy_ == threads_) start_thread();
    if (!waiting_.empty()) given_.notify_one();
    lock.unlock();
    if (process::exits())
      process::keep(std::make_shared<const decltype(callback)>(std::move(callback)));
    else
      callback();
    // It has forked and returned in the child, which has no other thread.
    if (generation != process::generation()) std::exit(EXIT_SUCCESS);
    callback = nullptr;
    lock.lock();
    --busy_;
    if (--open_ == 0) ended_.notify_all();
  }
  --threads_;
}

}  // namespace tersum::runtime
