// Which calls of a DeltaGather may run side by side.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <list>
#include <memory>
#include <mutex>

#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"

namespace tersum::delta {

/// Bytes [begin, end) of a Site's staging memory.
struct Room {
  std::size_t begin = 0, end = 0;
};

/// A call waits for the earlier ones that use the same copies or the same staging memory. All ranks
/// make their calls in one order, so the oldest call can always run. For the engine's thread.
class Turns : public std::enable_shared_from_this<Turns> {
 public:
  /// Returns when it is the turn of `op`, which lasts to its end. Await it before anything else.
  runtime::Task<> take(runtime::Operation& op, const void* copies, Room room);

  /// Frees the room of `op`, and lets it linger. It keeps its copies until it ends.
  void linger(runtime::Operation& op);

  /// Blocks until no call lingers, or for `timeout`. For any thread but the engine's.
  void await_lingering(std::chrono::milliseconds timeout);

 private:
  struct Turn;

  void end(Turn& turn);

  std::list<std::shared_ptr<Turn>> unfinished_;

  std::mutex mutex_;  // of the rest
  std::condition_variable one_has_ended_;
  std::size_t lingering_ = 0;
};

}  // namespace tersum::delta
