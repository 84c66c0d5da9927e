// The link out of this rank: messages take turns on it.
#include <algorithm>
#include <tuple>

#include "transport/emulated/emulated_transport_impl.hpp"

namespace tersum::transport {

/// Gives the carrier a message at once. `message`: whose envelope and, as a small one or a piece,
/// bytes it takes along.
void EmulatedTransport::say(int peer, Kind kind, std::uint64_t number, std::uint64_t bytes,
                            Transfer* message) {
  Frame& frame = frames_.take();
  frame.owner = this;
  frame.comes = false;
  frame.transfer = nullptr;
  frame.content.clear();
  ConstBuffer buffer;
  if (kind == Kind::Piece) {
    buffer = message->buffer;
    buffer.data = static_cast<const std::byte*>(buffer.data) + message->moved;
    buffer.bytes = bytes;
  } else if (message != nullptr) {
    const auto envelope = control::view_of(message->envelope);
    frame.content.assign(envelope.begin(), envelope.end());
    if (kind == Kind::Message && bytes > 0) {
      const auto* data = static_cast<const std::byte*>(message->buffer.data);
      frame.content.insert(frame.content.end(), data, data + bytes);
    }
    buffer = {frame.content.data(), frame.content.size()};
  }
  // A send ends only when the carrier has sent it, since its rank may stop polling then.
  if (kind == Kind::Piece || kind == Kind::Message) {
    frame.transfer = message;
    ++message->touched;
  }
  Envelope said{.key = kSaid};
  const auto moment = static_cast<std::uint64_t>(now().time_since_epoch().count());
  said.note = {static_cast<std::uint64_t>(kind), number, bytes, moment};
  carrier_->post_send(peer, said, buffer, frame);
}

/// The carrier is done with a message.
void EmulatedTransport::carried(Frame& frame, const Status& status) {
  if (frame.transfer != nullptr) {
    --frame.transfer->touched;
    settle(*std::exchange(frame.transfer, nullptr));
  }
  if (!frame.comes) return frames_.give(frame);
  frame.here = true;
  frame.status = status;
}

void EmulatedTransport::send(int rank, const Envelope& envelope, ConstBuffer buffer,
                             Request& request) {
  Peer& to = peer(rank);
  Transfer& sent = transfers_.take();
  sent = {};
  sent.kind = Operation::Kind::Send;
  sent.request = &request;
  sent.peer = rank;
  sent.number = to.next++;
  sent.envelope = envelope;
  sent.buffer = {const_cast<void*>(buffer.data), buffer.bytes, buffer.memory, buffer.registration};
  sent.bytes = buffer.bytes;
  RequestAccess::data(request) = static_cast<Operation*>(&sent);
  to.going.emplace(sent.number, &sent);
  queue(sent);
}

/// A message waits for its next turn on the link out.
void EmulatedTransport::queue(Transfer& transfer) {
  transfer.waits = true;
  turns_.push_back({&transfer, now()});
}

/// New messages go first, in their order. Then peers share the link evenly, as connections
/// do, however many messages each has; and a row that has begun goes on.
EmulatedTransport::Transfer& EmulatedTransport::take_turn(Time begin) {
  constexpr std::ptrdiff_t kMostLookedAt = 256;
  const auto end =
      std::find_if(turns_.begin(), turns_.begin() + std::min(std::ssize(turns_), kMostLookedAt),
                   [&](const Turn& turn) { return turn.since > begin; });
  const auto next = std::ranges::min_element(turns_.begin(), end, {}, [&](const Turn& turn) {
    const Transfer& one = *turn.transfer;
    if (!one.offered) return std::tuple(false, false, 0, false);
    return std::tuple(true, one.peer <= served_, one.peer, one.moved % kRow == 0);
  });
  Transfer& transfer = *next->transfer;
  turns_.erase(next);
  transfer.waits = false;
  if (transfer.offered) served_ = transfer.peer;
  return transfer;
}

/// Says what the link out has room for soon.
bool EmulatedTransport::speak() {
  bool any = false;
  while (!turns_.empty()) {
    const Time begin = std::max(out_free_, turns_.front().since);
    if (begin > Clock::now() + kAhead) break;
    Transfer& transfer = take_turn(begin);
    moment_ = begin;
    out_free_ = begin + link_.time_for(say_next(transfer));
    moment_.reset();
    any = true;
  }
  return any;
}

/// The whole message, an offer, or the next piece. Returns the bytes on the link.
std::size_t EmulatedTransport::say_next(Transfer& sent) {
  Peer& to = peer(sent.peer);
  if (!sent.offered && sent.bytes > kPiece) {
    sent.offered = true;
    say(sent.peer, Kind::Offer, sent.number, sent.bytes, &sent);
    return sizeof(Envelope);
  }
  if (!sent.offered) {
    const std::size_t bytes = sent.bytes + sizeof(Envelope);
    say(sent.peer, Kind::Message, sent.number, sent.bytes, &sent);
    to.going.erase(sent.number);
    end(sent, Status::ok());
    return bytes;
  }
  const std::size_t bytes = std::min(kPiece, sent.bytes - sent.moved);
  say(sent.peer, Kind::Piece, sent.number, bytes, &sent);
  sent.moved += bytes;
  if (sent.moved == sent.bytes) {
    to.going.erase(sent.number);
    end(sent, Status::ok());
  } else if (sent.moved < sent.allowed) {
    queue(sent);
  }
  return bytes;
}

}  // namespace tersum::transport
