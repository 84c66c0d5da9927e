#include "src/delta/turns.hpp"

#include <algorithm>
#include <utility>
#include <vector>

#include "src/engine/external_event.hpp"

namespace tersum::delta {

struct Turns::Turn {
  using Followers = std::vector<std::shared_ptr<Turn>>;

  const runtime::Operation* op;
  const void* copies;
  Room room;
  bool lingers = false;
  std::size_t waits_for = 0;
  Followers need_copies{}, need_room{};
  runtime::ExternalEvent begins{};

  /// Returns the list in which a later call has to wait, or null.
  Followers* line_for(const Turn& later) noexcept {
    if (copies != nullptr && copies == later.copies) return &need_copies;
    const bool overlaps =
        std::max(room.begin, later.room.begin) < std::min(room.end, later.room.end);
    return overlaps && !lingers ? &need_room : nullptr;
  }

  static void release(Followers& followers) {
    for (const auto& follower : std::exchange(followers, {}))
      if (--follower->waits_for == 0) follower->begins.happen();
  }
};

runtime::Task<> Turns::take(runtime::Operation& op, const void* copies, Room room) {
  const auto turn = std::make_shared<Turn>(Turn{&op, copies, room});
  for (const auto& earlier : unfinished_) {
    Turn::Followers* const line = earlier->line_for(*turn);
    if (line == nullptr) continue;
    line->push_back(turn);
    ++turn->waits_for;
  }
  const auto entry = unfinished_.insert(unfinished_.end(), turn);
  op.on_end = [self = shared_from_this(), entry, turn](const Status& /*outcome*/) {
    self->unfinished_.erase(entry);
    self->end(*turn);
  };
  if (turn->waits_for == 0) co_return;
  auto beginning = turn->begins.in(op);
  co_await beginning;
  auto pause = op.pause();  // so that it does not run inside the earlier call
  co_await pause;
}

void Turns::linger(runtime::Operation& op) {
  Turn& turn = **std::ranges::find(unfinished_, &op, &Turn::op);
  op.linger();
  turn.lingers = true;
  Turn::release(turn.need_room);
  const std::lock_guard lock(mutex_);
  ++lingering_;
}

void Turns::end(Turn& turn) {
  Turn::release(turn.need_room);
  Turn::release(turn.need_copies);
  if (!turn.lingers) return;
  const std::lock_guard lock(mutex_);
  --lingering_;
  one_has_ended_.notify_all();
}

void Turns::await_lingering(std::chrono::milliseconds timeout) {
  std::unique_lock lock(mutex_);
  one_has_ended_.wait_for(lock, timeout, [this] { return lingering_ == 0; });
}

}  // namespace tersum::delta
