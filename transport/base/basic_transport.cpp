#include "transport/base/basic_transport.hpp"

#include <poll.h>

#include <algorithm>
#include <cstring>
#include <utility>

namespace tersum::transport {

namespace {

/// close() sleeps this long at most before it looks again, should a wake-up get lost.
constexpr std::chrono::milliseconds kNap{20};

Status closed() {
  return {Code::Aborted, "the transport was closed"};
}

}  // namespace

void BasicTransport::connect(int rank, const std::vector<std::vector<std::byte>>& addresses,
                             Listener& listener) {
  if (listener_ != nullptr) throw Error(Code::InvalidState, "the transport is connected already");
  check_peer(rank, static_cast<int>(addresses.size()));
  Peers peers = meet(rank, addresses);
  for (std::size_t i = 0; i < peers.size(); ++i) peers[i]->rank = static_cast<int>(i);
  peers_ = std::move(peers);
  rank_ = rank;
  listener_ = &listener;
}

void BasicTransport::refuse_rank(int rank) const {
  if (listener_ == nullptr) {
    throw Error(Code::InvalidState, "the transport is not connected; call connect() first");
  }
  refuse_peer(rank, static_cast<int>(peers_.size()));
}

/// Queues the end of a request that cannot be posted. False if it can.
bool BasicTransport::refuse(const Peer& peer, MemoryType memory, Request& request) {
  if (closing_) {
    completions_.push(request, closed(), 0);
  } else if (!peer.alive) {
    completions_.push(request, peer.cause, 0);
  } else if (memory != MemoryType::Host && !takes_device_memory()) {
    completions_.push(request,
                      {Code::Unsupported,
                       "the transport '" + std::string(name()) +
                           "' moves host memory only; stage the buffer there, or let a UCX built "
                           "with CUDA carry it (TERSUM_TRANSPORT=ucx)"},
                      0);
  } else {
    return false;
  }
  return true;
}

void BasicTransport::post_send(int rank, const Envelope& envelope, ConstBuffer buffer,
                               Request& request) {
  if (refuse(at(rank), buffer.memory, request)) return;
  if (rank != rank_) return send(rank, envelope, buffer, request);
  SelfSend& sent = own_.take();
  sent.describe(rank, envelope, buffer.bytes);
  sent.buffer = buffer;
  sent.kind = Operation::Kind::SelfSend;
  sent.request = &request;
  RequestAccess::data(request) = static_cast<Operation*>(&sent);
  self_sends_.push_back(&sent);
}

void BasicTransport::post_receive(int rank, const Key& key, Buffer buffer, Request& request) {
  const Peer& from = at(rank);
  // A peer that has left may still have messages here.
  if (!(from.left && !closing_) && refuse(from, buffer.memory, request)) return;
  while (Arrival* kept = matcher_.post(rank, key, buffer, request)) {
    if (rank == rank_) return take_own(static_cast<SelfSend&>(*kept), buffer, request);
    if (take(*kept, buffer, request)) return;
  }
  if (!from.alive) {
    matcher_.withdraw(request);
    completions_.push(request, from.cause, 0);
  } else if (rank != rank_) {
    expect(rank);
  }
}

void BasicTransport::cancel(Request& request) {
  auto* operation = static_cast<Operation*>(RequestAccess::data(request));
  if (operation == nullptr) return;
  const Status cancelled(Code::Aborted, "the request was cancelled");
  if (matcher_.withdraw(request)) return completions_.push(request, cancelled, 0);
  if (operation->kind != Operation::Kind::SelfSend) return withdraw(*operation, cancelled);
  auto& sent = static_cast<SelfSend&>(*operation);
  if (std::erase(self_sends_, &sent) == 0) {
    matcher_.release_if([&](const Arrival& kept) { return &kept == &sent; }, [](Arrival&) {});
  }
  let_go(sent, cancelled);
}

void BasicTransport::drop(std::uint32_t communicator, std::uint64_t operation) {
  matcher_.release_operation(communicator, operation,
                             [&](Arrival& kept) { let_go(kept, Status::ok()); });
}

bool BasicTransport::progress() {
  const bool any = listener_ != nullptr && move_on();
  return completions_.deliver() || any;
}

bool BasicTransport::is_wanted(const Peer& from, const Envelope& envelope, std::size_t bytes) {
  return !closing_ &&
         listener_->on_arrival(from.rank, envelope, bytes) != Listener::Verdict::Drop &&
         from.alive;  // the listener may have given it up
}

void BasicTransport::fill(int peer, const Key& key, const void* data, std::size_t bytes,
                          Buffer buffer, Request& request) {
  if (bytes > buffer.bytes) {
    return completions_.push(request, too_long(peer, key, bytes, buffer.bytes), 0);
  }
  if (bytes > 0) std::memmove(buffer.data, data, bytes);
  completions_.push(request, Status::ok(), bytes);
}

void BasicTransport::take_own(SelfSend& sent, Buffer buffer, Request& request) {
  if (buffer.memory != MemoryType::Host || sent.buffer.memory != MemoryType::Host) {
    const Status refused(Code::Unsupported,
                         "a rank's messages to itself do not move device memory; copy it on the "
                         "device");
    completions_.push(request, refused, 0);
    return let_go(sent, refused);
  }
  fill(rank_, sent.key, sent.buffer.data, sent.bytes, buffer, request);
  let_go(sent, Status::ok());
}

/// Ends a message that no receive will meet, or, from this rank to itself, has met.
void BasicTransport::let_go(Arrival& kept, const Status& self_send_status) {
  if (kept.peer != rank_) return release(kept);
  auto& sent = static_cast<SelfSend&>(kept);
  completions_.push(*sent.request, self_send_status, self_send_status.is_ok() ? sent.bytes : 0);
  own_.give(sent);
}

bool BasicTransport::progress_self() {
  const std::size_t count = self_sends_.size();  // those that callbacks add have to wait
  for (std::size_t i = 0; i < count && !self_sends_.empty(); ++i) {
    SelfSend& sent = *self_sends_.front();
    self_sends_.pop_front();
    const Peer& self = at(rank_);
    if (!is_wanted(self, sent.envelope, sent.bytes)) {
      let_go(sent, self.alive ? Status::ok() : self.cause);
    } else if (const auto match = matcher_.match(rank_, sent.key); match.request != nullptr) {
      take_own(sent, match.buffer, *match.request);
    } else {
      matcher_.keep(sent);
    }
  }
  return count > 0;
}

void BasicTransport::break_peer(Peer& peer, const std::string& why) {
  if (peer.broken || !peer.alive) return;
  peer.broken = true;
  peer.cause = peer_lost(peer.rank, why);
  broken_.push_back(&peer);
}

bool BasicTransport::bury_broken() {
  if (broken_.empty()) return false;
  for (Peer* peer : std::exchange(broken_, {})) {
    if (!peer->alive) continue;
    const Status cause = peer->cause;
    if (!closing_) {
      peer->left ? listener_->on_peer_left(peer->rank)
                 : listener_->on_peer_failure(peer->rank, cause);
    }
    if (peer->alive) give_up(*peer, cause, peer->left);  // the listener may have disconnected it
  }
  return true;
}

void BasicTransport::disconnect(int rank, const Status& cause) {
  Peer& peer = at(rank);
  if (peer.alive) give_up(peer, cause, false);
}

/// Ends everything with a peer, at once.
void BasicTransport::give_up(Peer& peer, const Status& cause, bool keep_whole_messages) {
  peer.alive = false;
  peer.cause = cause;
  end_waiting(peer.rank, cause, keep_whole_messages);
  if (peer.rank != rank_) part(peer.rank, cause, !peer.broken && !closing_);
}

/// Ends posted receives and kept messages of a peer, or of all (-1).
void BasicTransport::end_waiting(int peer, const Status& cause, bool keep_whole_messages) {
  const auto concerned = [&](int from) { return peer < 0 || from == peer; };
  matcher_.withdraw_if([&](int from, const Key&) { return concerned(from); },
                       [&](Request& request) { completions_.push(request, cause, 0); });
  matcher_.release_if(
      [&](const Arrival& kept) {
        return concerned(kept.peer) && !(keep_whole_messages && kept.whole);
      },
      [&](Arrival& kept) { let_go(kept, cause); });
  if (!concerned(rank_)) return;
  for (SelfSend* sent : std::exchange(self_sends_, {})) let_go(*sent, cause);
}

void BasicTransport::wait(Clock::time_point until, const std::function<bool()>& done) {
  while (true) {
    const bool any = progress();
    if (done()) return;
    const auto left = until - Clock::now();
    if (left <= Clock::duration::zero()) return;
    if (any || !arm()) continue;
    pollfd wakeup{descriptor(), POLLIN, 0};
    const auto nap =
        std::chrono::ceil<std::chrono::milliseconds>(std::min<Clock::duration>(left, kNap));
    (void)poll(&wakeup, 1, static_cast<int>(nap.count()));
  }
}

void BasicTransport::close(std::chrono::milliseconds deadline) noexcept {
  if (std::exchange(closing_, true)) return;
  if (::getpid() != process_) return;  // a child of fork(): the connections are its parent's
  try {
    if (listener_ != nullptr) shut_down(Clock::now() + deadline);
  } catch (const std::exception&) {
    // Only memory can be short here; what is left goes down with the process.
  }
  shut();
}

void BasicTransport::shut_down(Clock::time_point until) {
  end_waiting(-1, closed(), false);
  wait(until, [&] { return !busy(); });
  say_goodbye(until);
  for (const auto& peer : peers_) {
    if (peer->alive) give_up(*peer, closed(), false);
  }
  while (completions_.deliver()) {
  }
}

}  // namespace tersum::transport
