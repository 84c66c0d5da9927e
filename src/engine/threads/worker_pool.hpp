// A few threads for compression and reduction, so that a large decode does not hold up the engine.
#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

namespace tersum::runtime {

/// Runs jobs in the order given, on up to `threads` threads. All but the first start when jobs
/// would have to wait. Jobs must not throw.
class WorkerPool {
 public:
  explicit WorkerPool(int threads);
  ~WorkerPool();  // runs what is queued, then joins
  WorkerPool(const WorkerPool&) = delete;
  WorkerPool& operator=(const WorkerPool&) = delete;

  /// False: there are no threads; the caller runs its job itself.
  bool available() const noexcept { return most_ > 0; }
  void run(std::function<void()> job);

 private:
  void loop();

  const std::size_t most_;
  std::mutex mutex_;
  std::condition_variable wake_;
  std::deque<std::function<void()>> jobs_;
  bool stopping_ = false;
  std::size_t working_ = 0;
  std::vector<std::thread> threads_;
};

}  // namespace tersum::runtime
