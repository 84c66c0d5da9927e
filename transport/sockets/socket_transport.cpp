#include "transport/sockets/socket_transport.hpp"

#include <sys/epoll.h>

#include <bit>
#include <cstring>
#include <utility>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {

namespace {

boost::asio::ip::address ip_of(const SocketAddress& at) {
  if (at.is_v6 != 0) return boost::asio::ip::address_v6(at.ip);
  return boost::asio::ip::address_v4({at.ip[0], at.ip[1], at.ip[2], at.ip[3]});
}

}  // namespace

std::unique_ptr<Transport> make_socket_transport(const SocketOptions& options) {
  return std::make_unique<SocketTransport>(options);
}

std::unique_ptr<Transport> make_socket_transport(const SocketOptions& options, SocketPair sockets,
                                                 Listener& listener) {
  auto transport = std::make_unique<SocketTransport>(options, false);
  transport->connect_by(std::move(sockets), listener);
  return transport;
}

void SocketTransport::connect_by(SocketPair sockets, Listener& listener) {
  connect(0, {{}, {}}, listener);
  others_ = 1;
  take_over(peer(1), 0, std::move(sockets.in), false, sockets.in_key);
  take_over(peer(1), 0, std::move(sockets.out), true, sockets.out_key);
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
    peer->in.peer = peer->out.peer = peer.get();
    peer->path.address = ip_of(at);
    peer->path.connections = connections_;
    if (peers.size() < paths_.size()) peer->path = paths_[peers.size()];
    if (is_valid && std::ssize(peers) != rank) {
      const Path::Kind kind = peer->path.kind;
      if (peer->path.connections > 1) prepare_flows(*peer);
      const std::uint32_t all = (2u << peer->flows()) - 1;
      peer->is_expected = kind != Path::Kind::DialsBoth ? all : 0;
      peer->calls_back = kind == Path::Kind::IsDialled ? all : 0;
      // A peer that cannot connect cannot ask for a connection either: it gets one now.
      peer->wanted = kind == Path::Kind::DialsBoth || kind == Path::Kind::Relayed;
      expected_ += static_cast<std::size_t>(std::popcount(peer->is_expected) +
                                            std::popcount(peer->calls_back));
      ++others_;
    }
    peers.push_back(std::move(peer));
  }
  paths_.clear();
  for (const auto& peer : peers) {
    if (static_cast<Peer&>(*peer).wanted) activate(static_cast<Peer&>(*peer));
  }
  if (expected_ == 0) close_port();
  return peers;
}

std::string SocketTransport::route(int rank) {
  const Peer& to = peer(rank);
  if (to.stage != Peer::Stage::Open) return {};
  return to.path.lane.empty() ? lane_ : to.path.lane;
}

LinkSpeed SocketTransport::speed(int rank) {
  const Peer& to = peer(rank);
  if (to.stage != Peer::Stage::Open) return {};
  LinkSpeed found = speed_of(to.out.socket.get());
  if (to.spread) found.bytes_per_second = to.spread->balance.bytes_per_second();
  return found;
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
  sent.on_flows = 0;
  sent.end = Status::ok();
  sent.position = to.sends.size();
  to.sends.push_back(&sent);
  RequestAccess::data(request) = static_cast<Operation*>(&sent);
  if (buffer.bytes <= kLargestSmall) {
    if (buffer.bytes > kLargestUnspread && to.spread && to.spread->unopened == 0) {
      say(to, Kind::Push, sent.number, buffer.bytes, envelope);
      return start_spreading(to, sent);
    }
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
  auto& incoming = static_cast<Incoming&>(operation);
  if (incoming.awaits_answer) {
    return completions_.push(*std::exchange(incoming.request, nullptr), Status::ok(),
                             incoming.bytes);
  }
  // What still arrives of it is thrown away.
  take_buffer_back(peer(incoming.peer), incoming.number);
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
    } else if (&channel != &flow_bell_) {
      strangers_stir_ = true;
    }
  }
  return count > 0;
}

bool SocketTransport::move_on() {
  bool any = look();
  if (strangers_stir_) any |= move_calls() | accept() | hear_strangers();
  if (pacer_.readable) any |= resume_paced();
  any |= progress_self();
  if (flow_bell_.readable) any |= move_flows();
  if (!active_.empty()) {
    std::vector<Peer*> active;
    active.swap(active_);
    for (Peer* peer : active) {
      peer->waiting = false;
      if (peer->alive) serve(*peer);
    }
    any = true;
  }
  if (flows_ && !flows_->is_idle()) {
    move_flows();
    // A sender needs its acknowledgement, and this rank may stop polling once a receive has ended.
    for (Peer* peer : std::vector(active_)) {
      if (peer->alive && peer->spread && peer->spread->owes_acknowledgement) serve(*peer);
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
  if (peer.stage != Stage::Open) {
    if (peer.in.readable) activate(peer);
    return;
  }
  if (peer.out.readable) hear_end(peer);
  if (peer.stage == Stage::Open && peer.spread) {
    acknowledge(peer);
    feed_flows(peer);
  }
  if (peer.stage == Stage::Open && peer.out.writable) write(peer);
  if (peer.stage == Stage::Open)
    peer.queue.stream(peer.out.socket.get(), peer.has_piece || !peer.transfers.empty());
  const bool speaks = peer.stage == Stage::Open && peer.out.writable && !peer.pace.is_waiting &&
                      has_more_to_say(peer);
  if (speaks || peer.in.readable) activate(peer);
}

bool SocketTransport::arm() {
  const bool flows_rest = !flows_ || (!flow_bell_.readable && flows_->is_idle());
  return settled() && active_.empty() && !strangers_stir_ && flows_rest && !look();
}

}  // namespace tersum::transport
