#include "transport/sockets/socket_transport.hpp"

#include <sys/epoll.h>

#include <cstring>
#include <utility>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {

std::unique_ptr<Transport> make_socket_transport(const SocketOptions& options) {
  return std::make_unique<SocketTransport>(options);
}

SocketTransport::~SocketTransport() {
  close(std::chrono::milliseconds(0));
}

BasicTransport::Peers SocketTransport::meet(int rank,
                                            const std::vector<std::vector<std::byte>>& addresses) {
  Peers peers;
  for (const auto& address : addresses) {
    auto peer = std::make_unique<Peer>();
    SocketAddress& at = peer->address;
    at.magic = 0;
    if (address.size() == sizeof(at)) std::memcpy(&at, address.data(), sizeof(at));
    const bool is_valid =
        at.magic == SocketAddress::kMagic && at.version == SocketAddress::kVersion;
    if (!is_valid && !address.empty()) refuse_address(static_cast<int>(peers.size()), address);
    peer->is_expected = is_valid && std::ssize(peers) != rank;
    peer->in.peer = peer->out.peer = peer.get();
    others_ += peer->is_expected ? 1 : 0;
    peers.push_back(std::move(peer));
  }
  expected_ = others_;
  if (expected_ == 0) close_port();
  return peers;
}

std::string SocketTransport::route(int rank) {
  return peer(rank).stage == Peer::Stage::Open ? lane_ : std::string();
}

void SocketTransport::send(int rank, const Envelope& envelope, ConstBuffer buffer,
                           Request& request) {
  Peer& to = peer(rank);
  Outgoing& sent = outgoing_.take();
  sent.kind = Operation::Kind::Send;
  sent.request = &request;
  sent.peer = rank;
  sent.number = to.next_said++;
  sent.data = static_cast<const std::byte*>(buffer.data);
  sent.bytes = buffer.bytes;
  sent.cut = 0;
  sent.lent = false;
  sent.end = Status::ok();
  sent.position = to.sends.size();
  to.sends.push_back(&sent);
  RequestAccess::data(request) = static_cast<Operation*>(&sent);
  if (buffer.bytes <= kLargestSmall) {
    return say(to, Kind::Message, sent.number, buffer.bytes, envelope, &sent);
  }
  to.offers.emplace(sent.number, &sent);
  say(to, Kind::Offer, sent.number, buffer.bytes, envelope);
}

/// Whoever expects something from a peer has to hear of its death, even if it never sends.
void SocketTransport::expect(int rank) {
  Peer& from = peer(rank);
  if (!std::exchange(from.wanted, true)) activate(from);
}

void SocketTransport::withdraw(Operation& operation, const Status& cause) {
  if (operation.kind == Operation::Kind::Send) {
    return withdraw(static_cast<Outgoing&>(operation), cause);
  }
  // What still arrives of it is thrown away.
  auto& incoming = static_cast<Incoming&>(operation);
  completions_.push(*std::exchange(incoming.request, nullptr), cause, 0);
  incoming.buffer = {};
}

void SocketTransport::activate(Peer& peer) {
  if (std::exchange(peer.waiting, true)) return;
  active_.push_back(&peer);
}

/// Asks epoll for news. True if there are any.
bool SocketTransport::look() {
  epoll_event events[64];
  const int count = ::epoll_wait(epoll_.get(), events, static_cast<int>(std::size(events)), 0);
  for (int i = 0; i < count; ++i) {
    auto& channel = *static_cast<Channel*>(events[i].data.ptr);
    const std::uint32_t news = events[i].events;
    channel.readable |= (news & (EPOLLIN | EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0;
    channel.writable |= (news & EPOLLOUT) != 0;
    channel.ending |= (news & (EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0;
    if (channel.peer != nullptr) {
      activate(*channel.peer);
    } else {
      strangers_stir_ = true;
    }
  }
  return count > 0;
}

bool SocketTransport::move_on() {
  bool any = look();
  if (strangers_stir_) any |= accept() | hear_strangers();
  any |= progress_self();
  if (!active_.empty()) {
    std::vector<Peer*> active;
    active.swap(active_);
    for (Peer* peer : active) {
      peer->waiting = false;
      if (peer->alive) serve(*peer);
    }
    any = true;
  }
  if (timer_.readable) any |= tick();
  any |= bury_broken();
  return any;
}

/// Does what can be done with a peer right now, within bounds.
void SocketTransport::serve(Peer& peer) {
  using Stage = Peer::Stage;
  if (peer.in.readable) read(peer);
  if (!peer.alive || peer.broken) return;
  if (peer.stage == Stage::None && peer.wanted) open(peer);
  if (peer.stage >= Stage::Connecting && peer.stage < Stage::Open) shake_hands(peer);
  if (peer.stage != Stage::Open) {
    if (peer.in.readable) activate(peer);
    return;
  }
  if (peer.out.readable) hear_end(peer);
  if (peer.stage == Stage::Open && peer.out.writable) write(peer);
  if (peer.stage == Stage::Open)
    peer.queue.stream(peer.out.socket.get(), peer.has_piece || !peer.transfers.empty());
  const bool speaks = peer.stage == Stage::Open && peer.out.writable && has_more_to_say(peer);
  if (speaks || peer.in.readable) activate(peer);
}

bool SocketTransport::arm() {
  return settled() && active_.empty() && !strangers_stir_ && !look();
}

}  // namespace tersum::transport
