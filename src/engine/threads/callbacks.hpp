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

/// Runs callbacks in threads that wait for more work for a while, always one more than those that
/// block: a callback may wait for another one. One for the process, never destroyed, because its
/// threads may outlive static objects; a forked child gets its own. Any thread.
class Callbacks {
 public:
  static Callbacks& instance();

  /// Not any more once the process exits: what callbacks use may be gone then.
  void run(std::function<void()> callback);
  /// A callback is about to be given: finish() waits while the result lives.
  std::shared_ptr<void> announce();
  /// True when all that have been given have returned, false after `timeout`.
  bool finish(std::chrono::milliseconds timeout);

 private:
  void work();

  std::mutex mutex_;
  std::condition_variable given_, ended_;
  std::deque<std::function<void()>> waiting_;
  std::size_t idle_ = 0;  ///< threads
  std::size_t open_ = 0;  ///< callbacks that have not returned
};

}  // namespace tersum::runtime
