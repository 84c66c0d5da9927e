#include "src/engine/threads/worker_pool.hpp"

#include <pthread.h>

#include <algorithm>
#include <system_error>
#include <utility>

namespace tersum::runtime {

WorkerPool::WorkerPool(int threads) : most_(static_cast<std::size_t>(threads)) {
  threads_.reserve(most_);
  if (most_ > 0) threads_.emplace_back([this] { loop(); });
}

WorkerPool::~WorkerPool() {
  {
    std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  wake_.notify_all();
  for (auto& thread : threads_) thread.join();
}

void WorkerPool::run(std::function<void()> job) {
  {
    std::lock_guard lock(mutex_);
    jobs_.push_back(std::move(job));
    if (threads_.size() < std::min(most_, working_ + jobs_.size())) {
      try {
        threads_.emplace_back([this] { loop(); });
      } catch (const std::system_error&) {  // NOLINT(bugprone-empty-catch): the others do the job
      }
    }
  }
  wake_.notify_one();
}

void WorkerPool::loop() {
  ::pthread_setname_np(::pthread_self(), "tersum-pool");
  std::unique_lock lock(mutex_);
  for (;;) {
    wake_.wait(lock, [this] { return stopping_ || !jobs_.empty(); });
    if (jobs_.empty()) return;
    auto job = std::move(jobs_.front());
    jobs_.pop_front();
    ++working_;
    lock.unlock();
    job();
    job = nullptr;
    lock.lock();
    --working_;
  }
}

}  // namespace tersum::runtime
