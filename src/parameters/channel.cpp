#include "src/parameters/channel.hpp"

#include <algorithm>
#include <utility>

#include <boost/asio/post.hpp>

#include "transport/control/text.hpp"

namespace tersum::parameters {

using boost::system::error_code;
using transport::control::FrameType;
using transport::control::while_alive;
using namespace std::chrono_literals;

namespace {

constexpr std::size_t kLargestFrame = std::size_t{4} << 30;  // what its length can say
/// Loads are asked for while fewer bytes than this are on their way.
constexpr std::size_t kAskedBytes = 64 << 20;
/// Clocks that are further apart are those of two machines.
constexpr auto kOneClock = 1min;

}  // namespace

EmulatedPort::Time EmulatedPort::send(std::size_t bytes) {
  const std::lock_guard lock(mutex_);
  const Time begin = std::max(out_free_, std::chrono::steady_clock::now());
  out_free_ = begin + link_.time_for(bytes);
  return begin;
}

EmulatedPort::Time EmulatedPort::receive(Time sent, std::size_t bytes) {
  const Time now = std::chrono::steady_clock::now();
  const bool is_known = sent > now - kOneClock && sent < now + kOneClock;
  const std::lock_guard lock(mutex_);
  in_free_ = std::max(in_free_, (is_known ? sent : now) + link_.delay) + link_.time_for(bytes);
  return in_free_;
}

std::shared_ptr<EmulatedPort> make_port(const std::optional<transport::EmulatedLink>& link) {
  return link ? std::make_shared<EmulatedPort>(*link) : nullptr;
}

Channel::Channel(boost::asio::io_context& context, std::shared_ptr<transport::control::Link> link,
                 std::shared_ptr<Bulk> bulk, std::chrono::milliseconds heartbeat_timeout,
                 std::shared_ptr<EmulatedPort> port)
    : context_(context),
      link_(std::move(link)),
      bulk_(std::move(bulk)),
      heartbeat_timeout_(heartbeat_timeout),
      port_(std::move(port)),
      beat_timer_(context),
      hold_timer_(context) {}

void Channel::start(Owner owner) {
  owner_ = std::move(owner);
  link_->set_cap(kLargestFrame);
  // Later, as the link may be in the middle of a call to whom it had before.
  boost::asio::post(
      context_, while_alive(shared_from_this(), [](Channel& self) {
        if (self.closed_) return;
        self.link_->read(
            while_alive(self.shared_from_this(),
                        [](Channel& channel, FrameType type, std::span<const std::byte> body) {
                          channel.on_frame(type, body);
                        }),
            while_alive(self.shared_from_this(), std::mem_fn(&Channel::on_end)));
        self.bulk_->start(
            while_alive(self.shared_from_this(), std::mem_fn(&Channel::hand_over)),
            while_alive(self.shared_from_this(), [](Channel& channel, const Status& why) {
              channel.link_->read_now();  // a letter may say why
              channel.on_end(why);
            }));
      }));
  beat();
}

void Channel::beat() {
  if (link_->flushed()) link_->send(FrameType::Heartbeat);
  beat_timer_.expires_after(transport::control::beat_interval(heartbeat_timeout_));
  beat_timer_.async_wait(while_alive(shared_from_this(), [](Channel& self,
                                                            const error_code& error) {
    if (error || self.closed_) return;
    const Time now = std::chrono::steady_clock::now();
    if (transport::control::was_paused(now - self.beat_timer_.expiry(), self.heartbeat_timeout_))
      self.awake_since_ = now;
    const auto is_silent = [&] {
      return now - std::max(self.link_->last_heard(), self.awake_since_) > self.heartbeat_timeout_;
    };
    if (is_silent()) self.link_->read_now();  // this process may have been held up itself
    if (self.closed_) return;
    if (!is_silent()) return self.beat();
    self.end({Code::PeerLost,
              "no sign of life for " + transport::control::duration_text(self.heartbeat_timeout_)});
  }));
}

void Channel::send(LetterWriter letter, Load load) {
  if (closed_) return;
  LetterWriter front;
  const std::string text = letter.take();
  front.number(load.bytes.size());
  const Time begin = port_ ? port_->send(text.size() + load.bytes.size()) : Time();
  front.number(static_cast<std::uint64_t>(begin.time_since_epoch().count()));
  const std::string head = front.take();
  link_->send(FrameType::Letter, transport::control::joined({std::as_bytes(std::span(head)),
                                                             std::as_bytes(std::span(text))}));
  if (!load.bytes.empty()) bulk_->send(std::move(load));
}

void Channel::on_frame(FrameType type, std::span<const std::byte> body) {
  if (type == FrameType::Heartbeat) return;
  if (type != FrameType::Letter)
    throw Error(Code::Protocol, "an unexpected message between worker and parameter server");
  LetterReader reader({reinterpret_cast<const char*>(body.data()), body.size()});
  Arriving next;
  next.bytes = reader.below(kLargestFrame);
  next.sent = Time(Time::duration(static_cast<std::int64_t>(reader.number())));
  next.letter = reader.rest();
  next.is_whole = next.bytes == 0;
  arriving_.push_back(std::move(next));
  hand_over();
}

/// Hands the letters that are whole to the owner, in their order, and asks for the next loads.
void Channel::hand_over() {
  while (!closed_) {
    for (; asked_ < arriving_.size() && asked_bytes_ < kAskedBytes; ++asked_) {
      Arriving& next = arriving_[asked_];
      if (next.bytes == 0) continue;
      next.load = std::make_unique_for_overwrite<std::byte[]>(next.bytes);
      asked_bytes_ += next.bytes;
      bulk_->receive({next.load.get(), next.bytes}, next.is_whole);
    }
    if (arriving_.empty() || !arriving_.front().is_whole) return;
    Arriving whole = std::move(arriving_.front());
    arriving_.pop_front();
    --asked_;
    asked_bytes_ -= whole.bytes;
    try {
      arrive(std::move(whole));
    } catch (const Error& error) {
      return end(error.status());
    }
  }
}

void Channel::arrive(Arriving whole) {
  const std::span<const std::byte> load(whole.load.get(), whole.bytes);
  if (!port_) return owner_.on_letter(whole.letter, load);
  hold({port_->receive(whole.sent, whole.letter.size() + load.size()),
        std::move(whole.letter),
        {load.begin(), load.end()},
        std::nullopt});
}

/// Letters whose loads have not come are lost with those behind them.
void Channel::on_end(const Status& why) {
  if (!port_) return end(why);
  bulk_->close();
  Held last{};
  last.end = why;
  hold(std::move(last));
}

void Channel::hold(Held held) {
  if (held.end && !held_.empty()) held.due = held_.back().due;
  held_.push_back(std::move(held));
  if (held_.size() == 1) release();
}

/// Hands over what has come through the emulated network by now.
void Channel::release() {
  while (!closed_ && !held_.empty()) {
    if (held_.front().due > std::chrono::steady_clock::now()) {
      hold_timer_.expires_at(held_.front().due);
      hold_timer_.async_wait(
          while_alive(shared_from_this(), [](Channel& self, const error_code& e) {
            if (!e) self.release();
          }));
      return;
    }
    const Held next = std::move(held_.front());
    held_.pop_front();
    if (next.end) return end(*next.end);
    try {
      owner_.on_letter(next.letter, next.load);
    } catch (const Error& error) {
      return end(error.status());
    }
  }
}

void Channel::end(const Status& why) {
  if (closed_) return;
  close();
  owner_.on_end(why);
}

void Channel::close() noexcept {
  closed_ = true;
  beat_timer_.cancel();
  hold_timer_.cancel();
  link_->close();
  bulk_->close();
}

}  // namespace tersum::parameters
