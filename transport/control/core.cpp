#include "transport/control/core.hpp"

#include <algorithm>
#include <utility>

#include <boost/asio/post.hpp>

#include "transport/control/text.hpp"

namespace tersum::transport::control {
namespace {

using boost::system::error_code;
using namespace std::chrono_literals;

constexpr auto kShortestGather = 30s;   // ranks probe the network in between
constexpr auto kFarewellGrace = 200ms;  // for blobs still on their way after a failure

}  // namespace

Core::Core(boost::asio::io_context& context, const JoinRequest& request,
           std::vector<Member> members, std::chrono::nanoseconds clock_offset)
    : context_(context),
      rank_(request.rank),
      heartbeat_timeout_(request.heartbeat_timeout),
      start_timeout_(std::max(request.heartbeat_timeout, request.join_timeout)),
      members_(std::move(members)),
      clock_offset_(clock_offset),
      tick_timer_(context),
      grace_timer_(context) {}

std::optional<boost::asio::ip::address> Core::outer_address() const {
  for (const auto& link : links()) {
    const auto own = link->local_address();
    if (!own.is_loopback() && !own.is_unspecified()) return own;
  }
  return std::nullopt;
}

std::vector<Bytes> Core::all_gather(Bytes own) {
  const auto limit = std::max<std::chrono::milliseconds>(start_timeout_, kShortestGather);
  if (rank_ == 0) return gather_as_root(context_, links(), std::move(own), limit);
  return gather_as_member(context_, links().front(), size(), std::move(own), limit);
}

void Core::start(ControlListener& listener) {
  if (listener_) throw Error(Code::InvalidState, "ControlPlane::start() was called already");
  listener_ = &listener;
  awake_since_ = Link::Clock::now();
  if (failure_) later([this] { listener_->on_failure(*failure_); });
  on_start();
  for (const auto& link : links()) beat(*link);  // the peer counts silence from the first sign
  schedule_tick();
}

void Core::schedule_tick() {
  if (closed_ || failure_ || complete_ || root_gone_) return;
  tick_timer_.expires_after(beat_interval(heartbeat_timeout_));
  tick_timer_.async_wait(while_alive(shared_from_this(), [](Core& self, const error_code& error) {
    if (error || self.closed_ || self.failure_ || self.complete_) return;
    const auto now = Link::Clock::now();
    if (was_paused(now - self.tick_timer_.expiry(), self.heartbeat_timeout_))
      self.awake_since_ = now;
    if (!self.root_gone_) self.on_tick();
    self.schedule_tick();
  }));
}

void Core::later(std::function<void()> action) {
  boost::asio::post(context_,
                    while_alive(shared_from_this(), [action = std::move(action)](Core& self) {
                      if (!self.closed_) action();
                    }));
}

bool Core::record_failure(const Status& cause) {
  if (failure_ || complete_ || closed_) return false;
  failure_ = cause;
  if (listener_) later([this] { listener_->on_failure(*failure_); });
  return true;
}

void Core::tell_leave(int rank) {
  later(
      [this, rank] { rank == rank_ ? listener_->on_good_bye_heard() : listener_->on_leave(rank); });
}

void Core::leave(Bytes blob, Done done) {
  if (!listener_) throw Error(Code::InvalidState, "ControlPlane::leave() before start()");
  if (leaving_) throw Error(Code::InvalidState, "ControlPlane::leave() was called already");
  if (blob.size() > kMaxBlobBytes) {
    throw Error(Code::InvalidArgument, "a good-bye carries at most " +
                                           std::to_string(kMaxBlobBytes) + " bytes, not " +
                                           std::to_string(blob.size()));
  }
  leaving_ = true;
  done_ = std::move(done);
  on_leaving(std::move(blob));
  check_done();
}

void Core::check_done() {
  if (!leaving_ || done_posted_ || closed_) return;
  if (failure_ && !grace_running_) start_grace();
  if (!complete_ && !root_gone_ && !(failure_ && (grace_over_ || nothing_to_wait_for()))) return;
  done_posted_ = true;
  later([this] {
    const Done done = std::exchange(done_, nullptr);
    if (done) done(take_blobs());
  });
}

void Core::start_grace() {
  grace_running_ = true;
  grace_timer_.expires_after(kFarewellGrace);
  grace_timer_.async_wait(while_alive(shared_from_this(), [](Core& self, const error_code& error) {
    if (error || self.closed_) return;
    self.grace_over_ = true;
    self.check_done();
  }));
}

void Core::close() noexcept {
  if (closed_) return;
  closed_ = true;
  tick_timer_.cancel();
  grace_timer_.cancel();
  const auto open = links();
  // After the farewell, rank 0 has all that a client ever had to say.
  if (complete_ && rank_ != 0) {
    for (const auto& link : open) link->close();
  } else {
    Link::finish(open);
  }
}

std::optional<Status> Core::silence(Link& link, int peer) const {
  // A peer that has not started yet may be busy with its start.
  const auto limit = [&] { return link.has_spoken() ? heartbeat_timeout_ : start_timeout_; };
  const auto silent = [&] {
    return Link::Clock::now() - std::max(link.last_heard(), awake_since_) > limit();
  };
  if (!silent()) return std::nullopt;
  link.read_now();  // if this process was held up, heartbeats are waiting in the socket
  if (link.closed() || !silent()) return std::nullopt;
  return Status{Code::PeerLost,
                "rank " + std::to_string(peer) + " hangs (no sign of life for " +
                    duration_text(limit()) + ")",
                {},
                peer};
}

void Core::beat(Link& link) {
  if (link.flushed()) link.send(FrameType::Heartbeat);
}

Status Core::loss(int peer, const Status& why) {
  const std::string who = "rank " + std::to_string(peer);
  if (why.code() == Code::Protocol)
    return {Code::Protocol, who + " sent " + why.message(), {}, peer};
  return {why.code(), who + " died (" + why.message() + ")", {}, peer};
}

}  // namespace tersum::transport::control
