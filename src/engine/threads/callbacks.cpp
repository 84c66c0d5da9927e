#include "src/engine/threads/callbacks.hpp"

#include <atomic>
#include <cstdlib>
#include <memory>
#include <thread>
#include <utility>

#include "src/base/process.hpp"

namespace tersum::runtime {
namespace {

constexpr std::chrono::seconds kPatience{10};  // of a thread without work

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

void Callbacks::run(std::function<void()> callback) {
  const std::lock_guard lock(mutex_);
  waiting_.push_back(std::move(callback));
  ++open_;
  if (idle_ >= waiting_.size())
    given_.notify_one();
  else
    std::thread([this] { work(); }).detach();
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

void Callbacks::work() {
  const unsigned generation = process::generation();
  std::unique_lock lock(mutex_);
  for (;;) {
    ++idle_;
    const bool any = given_.wait_for(lock, kPatience, [this] { return !waiting_.empty(); });
    --idle_;
    if (!any) return;
    auto callback = std::move(waiting_.front());
    waiting_.pop_front();
    lock.unlock();
    if (process::exits())
      process::keep(std::make_shared<const decltype(callback)>(std::move(callback)));
    else
      callback();
    // It has forked and returned in the child, which has no other thread.
    if (generation != process::generation()) std::exit(EXIT_SUCCESS);
    callback = nullptr;
    lock.lock();
    if (--open_ == 0) ended_.notify_all();
  }
}

}  // namespace tersum::runtime
