// Messages that are spread over several flows. The peer's main connections announce them, ask for
// them and acknowledge their pieces, so all decisions are made here, on the transport's thread.
#include <sys/epoll.h>

#include <algorithm>
#include <bit>
#include <cerrno>
#include <cstring>
#include <limits>
#include <utility>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {
namespace spreading {
namespace {

/// It keeps a slow link busy, and delays an urgent message little on a fast one.
constexpr std::size_t kLeastWindow = 768 << 10;
/// What Linux usually lets one connection queue.
constexpr std::size_t kKernelsWindow = 4 << 20;
/// A copy of fewer bytes costs less than the system calls that lend them.
constexpr std::size_t kSmallestLentPiece = 128 << 10;
/// So long a peer may take to say that it has left, after one of its flows has ended.
constexpr std::chrono::seconds kDoubt{1};
/// So long the flows of a peer that has left may be silent before their ends are given up.
constexpr std::chrono::seconds kLongestDrain{10};

}  // namespace
}  // namespace spreading

// ---- opening ----

void SocketTransport::prepare_flows(Peer& peer) {
  const std::size_t count = std::min(static_cast<std::size_t>(peer.path.connections), kMostFlows);
  const std::size_t window = settings_.steering
                                 ? std::max(spreading::kLeastWindow, peer.path.bytes_in_flight)
                                 : count * spreading::kKernelsWindow;
  peer.spread =
      std::make_unique<Spread>(count, window, settings_.steering && peer.path.may_use_one_flow);
  if (flows_) return;
  flows_ = std::make_unique<FlowPool>(threads_);
  epoll_event event{};
  event.events = EPOLLIN | EPOLLET;
  event.data.ptr = &flow_bell_;
  if (::epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, flows_->descriptor(), &event) != 0) {
    throw Error(Code::System,
                std::string("cannot watch sockets with epoll: ") + std::strerror(errno));
  }
}

void SocketTransport::adopt_flow(Peer& peer, std::size_t index, Descriptor socket, bool speaks,
                                 std::unique_ptr<Encryption> encryption) {
  Spread& spread = *peer.spread;
  Flow* const flow = flows_->adopt({peer.rank, index, speaks, settings_.steering},
                                   std::move(socket), std::move(encryption));
  if (flow == nullptr) {
    return break_peer(peer,
                      std::string("its connection cannot be watched: ") + std::strerror(errno));
  }
  (speaks ? spread.out[index].flow : spread.in[index]) = flow;
  ++spread.unended;
  if (speaks) --spread.unopened;
}

// ---- sending ----

void SocketTransport::start_spreading(Peer& peer, Outgoing& sent) {
  Spread& spread = *peer.spread;
  (sent.bytes <= kLargestSmall ? spread.pushes : spread.transfers).push_back(&sent);
  spread.waiting += sent.bytes;
  set_sending(spread, true);
  activate(peer);
}

void SocketTransport::set_sending(Spread& spread, bool is_sending) {
  sending_spreads_ -= spread.is_sending ? 1 : 0;
  spread.is_sending = is_sending;
  sending_spreads_ += is_sending ? 1 : 0;
}

/// Gives the flows pieces until enough is in flight. Pushed messages go first, and the others take
/// turns of kLongPieceBytes.
void SocketTransport::feed_flows(Peer& peer) {
  Spread& spread = *peer.spread;
  if (spread.is_silent) return;
  set_sending(spread, spread.waiting > 0 || spread.balance.has_bytes_in_flight());
  if (spread.waiting == 0 || spread.unopened > 0) return;
  spread.balance.share_link(sending_spreads_);
  const Clock::time_point now = Clock::now();
  while (spread.waiting > 0) {
    std::deque<Outgoing*>& line = spread.pushes.empty() ? spread.transfers : spread.pushes;
    Outgoing& sent = *line.front();
    const std::size_t rest =
        std::min(sent.bytes - sent.cut, kLongPieceBytes - sent.cut % kLongPieceBytes);
    auto cut = spread.balance.next(rest, spread.waiting, now);
    if (!cut || (settings_.rate_limit && !take_turn(spread.pace, cut->bytes))) return;
    spread.pace.allowed -= std::min(spread.pace.allowed, cut->bytes);
    send_piece(spread, sent, *cut, now);
    if (cut->bytes < rest) continue;
    line.pop_front();
    if (sent.cut < sent.bytes) line.push_back(&sent);
  }
}

void SocketTransport::send_piece(Spread& spread, Outgoing& sent, const FlowBalance::Cut& cut,
                                 Clock::time_point now) {
  using PieceKind = PieceHeader::Kind;
  Outflow& out = spread.out[cut.flow];
  const bool is_lent = cut.bytes >= spreading::kSmallestLentPiece && !encrypts_ &&
                       !settings_.rate_limit && out.flow->prepare_to_lend();
  const PieceKind asked = is_lent ? PieceKind::Lent : PieceKind::Asked;
  const PieceHeader header{.kind = sent.bytes <= kLargestSmall ? PieceKind::Pushed : asked,
                           .bytes = static_cast<std::uint32_t>(cut.bytes),
                           .number = sent.number,
                           .offset = sent.cut,
                           .message_bytes = sent.bytes};
  flows_->send(*out.flow, {header, sent.data + sent.cut});
  out.pieces.push_back({&sent, cut.bytes, now, is_lent});
  spread.balance.on_sent(cut, now);
  spread.waiting -= cut.bytes;
  sent.cut += cut.bytes;
  ++sent.on_flows;
}

/// Counts the next piece of `out` as written or as acknowledged. The two may come in either order.
/// Its bytes are needed until it is written, and until both if it is lent.
void SocketTransport::count_piece(Outflow& out, std::size_t& counter) {
  const std::size_t index = counter++;
  SentPiece& piece = out.pieces[index];
  if (piece.of != nullptr && out.written > index && (!piece.is_lent || out.acknowledged > index)) {
    Outgoing& sent = *std::exchange(piece.of, nullptr);
    if (--sent.on_flows == 0 && sent.cut == sent.bytes) land(sent, sent.end);
  }
  if (out.written == 0 || out.acknowledged == 0) return;
  out.pieces.pop_front();
  --out.written;
  --out.acknowledged;
}

/// False if the peer acknowledges more than it was sent.
bool SocketTransport::hear_acknowledgement(Peer& peer, const FrameHeader& header) {
  Spread& spread = *peer.spread;
  if (spread.is_silent) return true;
  const auto counts = std::bit_cast<PieceCounts>(header.envelope.note);
  const double peer_seconds = 1e-9 * static_cast<double>(header.number);
  const Clock::time_point now = Clock::now();
  for (std::size_t flow = 0; flow < spread.out.size(); ++flow) {
    Outflow& out = spread.out[flow];
    if (counts[flow] > out.pieces.size() - out.acknowledged) return false;
    for (std::size_t i = 0; i < counts[flow]; ++i) {
      const SentPiece& piece = out.pieces[out.acknowledged];
      spread.balance.on_arrived({flow, piece.bytes}, piece.time, peer_seconds, now);
      count_piece(out, out.acknowledged);
    }
  }
  return true;
}

/// A send ends with the pieces that flows have got. A pushed message that has begun is finished.
void SocketTransport::stop_spreading(Peer& peer, Outgoing& sent, const Status& cause) {
  Spread& spread = *peer.spread;
  if (std::erase(spread.transfers, &sent) == 0 &&
      (sent.cut > 0 || std::erase(spread.pushes, &sent) == 0)) {
    return;
  }
  spread.waiting -= sent.bytes - sent.cut;
  sent.bytes = sent.cut;
  sent.end = cause;
  say(peer, Kind::Withdraw, sent.number);
  if (sent.on_flows == 0) land(sent, cause);
}

// ---- receiving ----

bool SocketTransport::move_flows() {
  std::vector<FlowEvent> events = flows_->move(std::exchange(flow_bell_.readable, false));
  for (const FlowEvent& event : events) {
    Peer& from = peer(event.peer);
    if (!from.alive || from.broken) continue;
    Spread& spread = *from.spread;
    if (event.kind == FlowEvent::Kind::Ended) {
      --spread.unended;
      doubt_flows(from, event.why);
    } else if (event.kind == FlowEvent::Kind::Written) {
      if (!spread.is_silent) count_piece(spread.out[event.flow], spread.out[event.flow].written);
    } else if (!take_piece(from, event)) {
      break_peer(from, "it has sent a piece that belongs to no message");
    }
  }
  return !events.empty();
}

/// False if the piece cannot be right.
bool SocketTransport::take_piece(Peer& peer, const FlowEvent& event) {
  Spread& spread = *peer.spread;
  const PieceHeader& piece = event.piece;
  if (peer.left) spread.doubted = Clock::now();
  spread.owes_acknowledgement = true;
  if (++spread.arrived[event.flow] == std::numeric_limits<PieceCounts::value_type>::max()) {
    acknowledge(peer);
  }
  activate(peer);
  if (piece.kind == PieceHeader::Kind::Pushed) {
    Pushed& pushed = spread.pushed[piece.number];
    if (pushed.bytes.empty()) pushed.bytes.resize(piece.message_bytes);
    pushed.received += piece.bytes;
    if (pushed.bytes.size() != piece.message_bytes || pushed.received > piece.message_bytes) {
      return false;
    }
    std::ranges::copy(event.pushed, pushed.bytes.data() + piece.offset);
    if (pushed.is_announced && pushed.received == pushed.bytes.size()) {
      deliver_pushed(peer, piece.number);
    }
    return true;
  }
  const auto asked = peer.asked.find(piece.number);
  if (asked == peer.asked.end()) return true;  // its sender has withdrawn it
  Incoming& incoming = *asked->second;
  if (incoming.bytes <= kLargestSmall || piece.bytes > incoming.bytes - incoming.received ||
      (event.is_discarded && incoming.request != nullptr)) {
    return false;
  }
  incoming.received += piece.bytes;
  incoming.lent |= piece.kind == PieceHeader::Kind::Lent;
  if (incoming.received == incoming.bytes) end_incoming(peer, incoming);
  return true;
}

void SocketTransport::acknowledge(Peer& peer) {
  Spread& spread = *peer.spread;
  if (!std::exchange(spread.owes_acknowledgement, false)) return;
  Envelope counts;
  counts.note = std::bit_cast<decltype(counts.note)>(std::exchange(spread.arrived, {}));
  const std::chrono::nanoseconds now = Clock::now().time_since_epoch();
  say(peer, Kind::Acknowledge, static_cast<std::uint64_t>(now.count()), 0, counts);
  peer.frames.back().answers = std::exchange(spread.owed_answers, 0);
}

/// It takes its place among the peer's messages now, whether or not its bytes are here. False if
/// it cannot be right.
bool SocketTransport::hear_push(Peer& peer, const FrameHeader& header) {
  if (header.bytes == 0 || header.bytes > kLargestSmall) return false;
  Pushed& pushed = peer.spread->pushed[header.number];
  if (pushed.bytes.empty()) pushed.bytes.resize(header.bytes);
  if (pushed.bytes.size() != header.bytes) return false;
  pushed.is_announced = true;
  const bool is_whole = pushed.received == header.bytes;
  arrive(peer, header, nullptr);
  if (is_whole && peer.alive) deliver_pushed(peer, header.number);
  return true;
}

/// Null unless that message is pushed and has not been delivered.
SocketTransport::Pushed* SocketTransport::pushed_of(Peer& peer, std::uint64_t number) {
  if (!peer.spread) return nullptr;
  const auto found = peer.spread->pushed.find(number);
  return found != peer.spread->pushed.end() && found->second.is_announced ? &found->second
                                                                          : nullptr;
}

/// Its bytes are here, and go to the receive that it has met, or to where it is kept.
void SocketTransport::deliver_pushed(Peer& peer, std::uint64_t number) {
  Pushed pushed = std::move(peer.spread->pushed.extract(number).mapped());
  if (pushed.kept != nullptr) {
    pushed.kept->copy = std::move(pushed.bytes);
    pushed.kept->whole = true;
  } else if (const auto asked = peer.asked.find(number); asked != peer.asked.end()) {
    Incoming& incoming = *asked->second;
    if (incoming.request != nullptr) {
      std::ranges::copy(pushed.bytes, static_cast<std::byte*>(incoming.buffer.data));
    }
    end_incoming(peer, incoming);
  }
}

/// No flow writes into the buffer of this message any more.
void SocketTransport::take_buffer_back(Peer& peer, std::uint64_t number) {
  if (peer.spread) flows_->forget(peer.rank, number, peer.spread->in);
}

// ---- the end ----

/// A flow has ended, or cannot be opened. That is a failure unless the peer has left in good order,
/// which its main connection says, perhaps a little later.
void SocketTransport::doubt_flows(Peer& peer, const std::string& why) {
  Spread& spread = *peer.spread;
  if (spread.doubt.empty()) {
    spread.doubt = why;
    spread.doubted = Clock::now();
  }
  judge_flows(peer);
}

/// A peer that has said good-bye has left when its flows have ended, behind their last pieces.
void SocketTransport::judge_flows(Peer& peer) {
  const Spread& spread = *peer.spread;
  const auto waited = Clock::now() - spread.doubted;
  if (peer.left) {
    const auto is_nearly_open = [&](const Call& call) {
      return call.peer == &peer && !call.speaks && call.stage == Call::Stage::Answered;
    };
    const bool is_drained = spread.unended == 0 && std::ranges::none_of(calls_, is_nearly_open);
    if (is_drained || waited > spreading::kLongestDrain) {
      return break_peer(peer, "it has left the job");
    }
  } else if (spread.doubt.empty()) {
    return;
  } else if (waited > spreading::kDoubt) {
    return break_peer(peer, spread.doubt);
  }
  want_tick();
}

/// Takes all buffers back from the flows. Those that send are closed if they still need one.
void SocketTransport::end_spreading(Peer& peer) {
  Spread& spread = *peer.spread;
  spread.is_silent = true;
  set_sending(spread, false);
  spread.pushes.clear();
  spread.transfers.clear();
  spread.waiting = 0;
  for (Outflow& out : spread.out) {
    const auto is_held = [](const SentPiece& piece) { return piece.of != nullptr; };
    const auto is_loan = [&](const SentPiece& piece) { return piece.is_lent && is_held(piece); };
    if (std::ranges::any_of(out.pieces, is_held)) {
      flows_->close(*out.flow, std::ranges::any_of(out.pieces, is_loan));
    }
    out.pieces.clear();
  }
  for (const auto& [number, incoming] : peer.asked) take_buffer_back(peer, number);
}

void SocketTransport::close_flows(Peer& peer) {
  Spread& spread = *peer.spread;
  for (const Outflow& out : spread.out) {
    if (out.flow != nullptr) flows_->close(*out.flow, false);
  }
  for (Flow* const flow : spread.in) {
    if (flow != nullptr) flows_->close(*flow, false);
  }
  spread.pushed.clear();
}

}  // namespace tersum::transport
