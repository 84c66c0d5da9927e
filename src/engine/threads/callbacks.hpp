// Threads for callbacks that may block.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>

namespace tersum::runtime {

/// Runs callbacks in a few threads. A callback may wait for another one, so one more thread stays
/// idle, and joins in when the queue stands still. If no further thread can start, callbacks wait
/// for a running one. One for the process, never destroyed, because its threads may outlive static
/// objects; a forked child gets its own. Any thread.
class Callbacks {
 public:
  static Callbacks& instance();

  /// Before run(): starts the first thread, which stays. Error System if it cannot.
  void prepare();
  /// Not any more once the process exits: what callbacks use may be gone then.
  void run(std::function<void()> callback);
  /// A callback is about to be given: finish() waits while the result lives.
  std::shared_ptr<void> announce();
  /// True when all that have been given have returned, false after `timeout`.
  bool finish(std::chrono::milliseconds timeout);

 private:
  using Clock = std::chrono::steady_clock;

  /// Both need the mutex.
  bool start_thread() noexcept;
  /// False if this thread is not needed any more.
  bool await_turn(std::unique_lock<std::mutex>& lock);
  void work();

  std::mutex mutex_;
  std::condition_variable given_, ended_;
  std::deque<std::function<void()>> waiting_;
  Clock::time_point moved_;  ///< when the first of `waiting_` became the first
  std::size_t threads_ = 0, busy_ = 0;
  std::size_t open_ = 0;  ///< callbacks that have not returned
};

}  // namespace tersum::runtime
