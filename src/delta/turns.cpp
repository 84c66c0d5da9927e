#include "src/delta/turns.hpp"

#include <algorithm>

#include "src/engine/external_event.hpp"

namespace tersum::delta {

struct Turns::Turn {
  const void* copies;
  Room room;
  std::size_t waits_for = 0;
  std::vector<std::shared_ptr<Turn>> followers{};
  runtime::ExternalEvent begins{};

  bool collides_with(const Turn& other) const noexcept {
    return (copies != nullptr && copies == other.copies) ||
           std::max(room.begin, other.room.begin) < std::min(room.end, other.room.end);
  }
};

runtime::Task<> Turns::take(runtime::Operation& op, const void* copies, Room room) {
  const auto turn = std::make_shared<Turn>(Turn{copies, room});
  for (const auto& earlier : unfinished_) {
    if (!earlier->collides_with(*turn)) continue;
    earlier->followers.push_back(turn);
    ++turn->waits_for;
  }
  const auto entry = unfinished_.insert(unfinished_.end(), turn);
  op.on_end = [self = shared_from_this(), entry, turn](const Status& /*outcome*/) {
    self->unfinished_.erase(entry);
    for (const auto& follower : turn->followers)
      if (--follower->waits_for == 0) follower->begins.happen();
  };
  if (turn->waits_for == 0) co_return;
  auto beginning = turn->begins.in(op);
  co_await beginning;
  auto pause = op.pause();  // so that it does not run inside the end of the earlier call
  co_await pause;
}

}  // namespace tersum::delta
