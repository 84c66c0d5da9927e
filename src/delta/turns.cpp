#include "src/delta/turns.hpp"

#include <algorithm>
#include <iterator>
#include <utility>

namespace tersum::delta {

Turn::Turn(Turns& turns, runtime::Operation& op, const void* copies, std::vector<Room> rooms)
    : turns_(turns), op_(op), copies_(copies), rooms_(std::move(rooms)) {}

runtime::Task<> Turn::await_copies() {
  return await_earlier([this](const Turn& earlier) {
    return copies_ != nullptr && earlier.copies_ == copies_ ? kEnded : 0;
  });
}

runtime::Task<> Turn::await_room(std::size_t round) {
  return await_earlier([this, round](const Turn& earlier) {
    return rooms_.empty() ? 0 : earlier.progress_that_frees(rooms_[round]);
  });
}

void Turn::free_room(std::size_t round) {
  advance(round + 1);
}

void Turn::linger() {
  op_.linger();
  lingers_ = true;
  const std::lock_guard lock(turns_.mutex_);
  ++turns_.lingering_;
}

std::size_t Turn::progress_that_frees(const Room& room) const noexcept {
  for (std::size_t rounds = rooms_.size(); rounds > progress_; --rounds) {
    const Room& own = rooms_[rounds - 1];
    if (std::max(own.begin, room.begin) < std::min(own.end, room.end)) return rounds;
  }
  return 0;
}

runtime::Task<> Turn::await_earlier(std::function<std::size_t(const Turn&)> needed) {
  const auto is_in_the_way = [&](const std::shared_ptr<Turn>& earlier) {
    return earlier->progress_ < needed(*earlier);
  };
  for (;;) {
    const auto none = turns_.unfinished_.rend();
    const auto newest = std::find_if(std::make_reverse_iterator(entry_), none, is_in_the_way);
    if (newest == none) co_return;
    const auto reached = std::make_shared<runtime::ExternalEvent>();
    (*newest)->followers_.push_back({needed(**newest), reached});
    auto reaching = reached->in(op_);
    co_await reaching;
    auto pause = op_.pause();  // so that it does not run inside the earlier call
    co_await pause;
  }
}

void Turn::advance(std::size_t progress) {
  progress_ = progress;
  for (Follower& follower : std::exchange(followers_, {})) {
    if (follower.progress <= progress)
      follower.reached->happen();
    else
      followers_.push_back(std::move(follower));
  }
}

std::shared_ptr<Turn> Turns::join(runtime::Operation& op, const void* copies,
                                  std::vector<Room> rooms) {
  auto turn = std::make_shared<Turn>(*this, op, copies, std::move(rooms));
  turn->entry_ = unfinished_.insert(unfinished_.end(), turn);
  op.on_end = [self = shared_from_this(), turn](const Status& /*outcome*/) { self->end(*turn); };
  return turn;
}

void Turns::end(Turn& turn) {
  unfinished_.erase(turn.entry_);
  turn.advance(Turn::kEnded);
  if (!turn.lingers_) return;
  const std::lock_guard lock(mutex_);
  --lingering_;
  one_has_ended_.notify_all();
}

void Turns::await_lingering(std::chrono::milliseconds timeout) {
  std::unique_lock lock(mutex_);
  one_has_ended_.wait_for(lock, timeout, [this] { return lingering_ == 0; });
}

}  // namespace tersum::delta
