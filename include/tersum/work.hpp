// Work: a handle on an operation that runs in the background.
#pragma once

#include <chrono>
#include <functional>
#include <memory>

#include "tersum/error.hpp"
#include "tersum/stage.hpp"
#include "tersum/types.hpp"

namespace tersum {

class WorkState;

/// A handle on one operation. Any thread may copy, keep and use it. Every operation ends: by
/// success, by failure, at its deadline, or with its communicator.
class Work {
 public:
  Work() = default;
  explicit Work(std::shared_ptr<WorkState> state) : state_(std::move(state)) {}

  /// False for a default-constructed handle. All other calls throw Error InvalidState for one.
  bool valid() const noexcept { return state_ != nullptr; }

  /// True once the operation has succeeded or failed. Never blocks.
  bool done() const;

  /// Blocks until the operation has ended. Throws its Error if it failed.
  ///
  /// A gradient leaves ahead of its bucket for this. If it cannot, as when another rank has filled
  /// the bucket, Error InvalidState or Timeout names what is missing, and it is still pending.
  void wait() const;

  /// As wait(), for at most `timeout`. Returns false if the operation is still pending then; it
  /// goes on. Such waits for a gradient add up to the deadline of wait().
  bool wait(std::chrono::nanoseconds timeout) const;

  /// Makes `stream` wait for the operation instead of the host: what is put into the stream from
  /// now on starts after the operation has ended. The stream belongs to the current device. Error
  /// Unsupported without a GPU, and while the stream is captured into a graph.
  ///
  /// - By default one stream can wait without blocking the host. Further calls block like wait(),
  ///   but throw only Timeout. So submit all gradients of a step first.
  /// - With CUDA_DEVICE_MAX_CONNECTIONS=32 it is 13 streams; with less than 8, none. Set 32 if the
  ///   program has more than three other busy streams.
  /// - A thread that blocks inside CUDA behind this wait also blocks other threads' allocations.
  ///   Copies of pageable memory block so, and about a thousand kernels in one queue.
  /// - If UCX uses CUDA (TERSUM_DEVICE_STAGING=ucx), such a thread also holds up the gradients.
  ///   Call wait() before it blocks.
  /// - CUDA loads a kernel when it is first launched, and waits for all streams then. Behind a wait for
  ///   gradients that never ends. Launch each kernel once before, or set CUDA_MODULE_LOADING=EAGER.
  void wait_on(Stream stream) const;

  /// Holds `stream` until the operation has ended and `callback` has returned. So the callback can
  /// end the process before any kernel has read the result of a failed operation. It is called as
  /// on_complete() calls it. Never blocks. For calls on GPU memory whose end the stream waits for
  /// anyway; errors as wait_on().
  void guard(Stream stream, std::function<void(const Status&)> callback) const;

  /// Ok while the operation is pending and after success; its error after a failure. Never blocks.
  Status status() const;

  /// What happens to it now.
  Stage stage() const;

  /// Of a receive(): the rank that has sent the message, in the group. -1 while that is open, and
  /// for other operations.
  int source() const;

  /// Calls `callback` once with the outcome: on the engine's thread, or at once on this one if the
  /// operation has ended already. Error InvalidArgument if it is empty.
  ///
  /// The callback must not throw or block: wait(), split(), connect() and the like are InvalidState
  /// there. It is not called if the process exits first.
  void on_complete(std::function<void(const Status&)> callback) const;

  /// The same on another thread, which may block, wait for other operations, and take locks. There
  /// are a few threads, and one more whenever all of them block. Error System if none can start.
  void then(std::function<void(const Status&)> callback) const;

 private:
  std::shared_ptr<WorkState> state_;
};

/// Blocks until the then() callbacks of all works that have ended have returned, at most `timeout`.
/// True if they have. For programs that take away what these use before they exit.
bool finish_callbacks(std::chrono::milliseconds timeout);

}  // namespace tersum
