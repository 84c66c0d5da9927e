// Which calls of a DeltaGather may run side by side.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <functional>
#include <list>
#include <memory>
#include <mutex>
#include <vector>

#include "src/engine/external_event.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"

namespace tersum::delta {

/// Bytes [begin, end) of a Site's staging memory.
struct Room {
  std::size_t begin = 0, end = 0;
};

class Turns;

/// One call's place among the others. It waits only for earlier calls, and all ranks make their
/// calls in one order, so the oldest call can always run. For the engine's thread.
class Turn {
 public:
  /// See Turns::join().
  Turn(Turns& turns, runtime::Operation& op, const void* copies, std::vector<Room> rooms);

  /// Returns when the earlier calls with the same copies have ended.
  runtime::Task<> await_copies();
  /// Returns when no earlier call needs the room of this round any more.
  runtime::Task<> await_room(std::size_t round);
  /// Hands the room of this round on to later calls. Call it for the rounds in their order.
  void free_room(std::size_t round);
  /// Lets the operation linger, when it has freed all its rooms. It keeps its copies until it ends.
  void linger();

  const Room& room(std::size_t round) const { return rooms_[round]; }

 private:
  friend class Turns;

  /// A call's progress is the number of rounds whose rooms it has freed, and at its end this.
  static constexpr std::size_t kEnded = ~std::size_t{0};

  /// A later call that waits for so much progress.
  struct Follower {
    std::size_t progress;
    std::shared_ptr<runtime::ExternalEvent> reached;
  };

  /// Returns the progress from which on this call leaves `room` alone.
  std::size_t progress_that_frees(const Room& room) const noexcept;
  /// Returns when each earlier call has the progress that `needed` returns for it.
  runtime::Task<> await_earlier(std::function<std::size_t(const Turn&)> needed);
  void advance(std::size_t progress);

  Turns& turns_;
  runtime::Operation& op_;
  const void* const copies_;
  const std::vector<Room> rooms_;
  std::list<std::shared_ptr<Turn>>::iterator entry_;
  std::size_t progress_ = 0;
  bool lingers_ = false;
  std::vector<Follower> followers_;
};

/// The calls of a DeltaGather that have not ended.
class Turns : public std::enable_shared_from_this<Turns> {
 public:
  /// Puts `op` behind the other calls until it ends. Call it on the engine's thread, before `op`
  /// awaits anything. `rooms` has the staging memory of each round, or is empty if it needs none.
  std::shared_ptr<Turn> join(runtime::Operation& op, const void* copies, std::vector<Room> rooms);

  /// Blocks until no call lingers, or for `timeout`. For any thread but the engine's.
  void await_lingering(std::chrono::milliseconds timeout);

 private:
  friend class Turn;

  void end(Turn& turn);

  std::list<std::shared_ptr<Turn>> unfinished_;

  std::mutex mutex_;  // of the rest
  std::condition_variable one_has_ended_;
  std::size_t lingering_ = 0;
};

}  // namespace tersum::delta
