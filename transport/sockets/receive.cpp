// What this rank hears: checked, shown to the listener, matched or kept.
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <ranges>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {

namespace {

/// Where bytes go that nobody wants. Written by all transports, read by none.
std::byte* bin(std::size_t& bytes) {
  static thread_local std::array<std::byte, 64 << 10> memory;
  bytes = std::min(bytes, memory.size());
  return memory.data();
}

bool plausible(const FrameHeader& header) {
  return header.magic == FrameHeader::kMagic && header.version == FrameHeader::kVersion &&
         header.reserved == 0 && header.kind <= FrameHeader::Kind::Acknowledge &&
         !(header.kind == FrameHeader::Kind::Message && header.bytes > kLargestSmall);
}

}  // namespace

/// Reads what is there: the payload of a large message into its receive's buffer, the rest into
/// ours, in one call.
void SocketTransport::read(Peer& peer) {
  std::size_t turn = 0;
  while (peer.alive && !peer.broken && peer.in.readable && turn < kBytesPerTurn) {
    std::array<iovec, 2> parts;
    std::size_t count = 0, total = 0, direct = peer.piece_left;
    const auto add = [&](std::byte* into, std::size_t bytes) {
      parts[count++] = {into, bytes};
      total += bytes;
    };
    if (direct > 0) {
      Incoming& to = *peer.piece_of;
      std::byte* into = to.request == nullptr
                            ? bin(direct)
                            : static_cast<std::byte*>(to.buffer.data) + to.received;
      add(into, direct);
    }
    if (direct == peer.piece_left) {
      if (peer.begin > 0) {
        std::memmove(peer.buffer.data(), peer.buffer.data() + peer.begin, peer.end - peer.begin);
        peer.end -= std::exchange(peer.begin, 0);
      }
      // While pieces are expected only some headers: what follows may have a place of its own.
      const std::size_t room = peer.buffer.size() - peer.end;
      const bool in_message = peer.end >= sizeof(FrameHeader);
      add(peer.buffer.data() + peer.end,
          peer.asked.empty() || in_message ? room : 16 * sizeof(FrameHeader));
    }
    msghdr message{};
    message.msg_iov = parts.data();
    message.msg_iovlen = count;
    const int socket = peer.in.socket.get();
    Encryption* const encryption = peer.in.encryption.get();
    const ssize_t n = encryption != nullptr
                          ? encryption->receive(socket, std::span(parts).first(count))
                          : ::recvmsg(socket, &message, MSG_DONTWAIT);
    if (n < 0 && errno == EINTR) continue;
    if (n < 0 && errno == EAGAIN) {
      peer.in.readable = false;
      break;
    }
    if (n <= 0) {
      return break_peer(peer, n == 0
                                  ? "its connection has closed without a good-bye"
                                  : std::string("its connection broke: ") + std::strerror(errno));
    }
    const auto bytes = static_cast<std::size_t>(n);
    // Less than there was room for was all; epoll tells of more. Of the end it has told already.
    if (bytes < total && !peer.in.ending && encryption == nullptr) peer.in.readable = false;
    turn += bytes;
    if (direct > 0) take_piece(peer, std::min(bytes, direct));
    if (bytes > direct) peer.end += bytes - direct;
    sort_out(peer);
  }
  if (settings_.steering && !peer.in.readable) await_piece(peer);
}

/// The rest of a piece is sure to come. So not each of its packets has to wake this thread. On fast
/// links that sleep would cost more time than it saves.
void SocketTransport::await_piece(Peer& peer) {
  const bool is_long =
      peer.piece_left > kLargestSmall && !peer.in.encryption && !peer.queue.is_fast();
  const int bytes = is_long ? static_cast<int>(std::min(peer.piece_left, kPieceBytes)) : 1;
  if (std::exchange(peer.wakes_at, bytes) != bytes)
    (void)::setsockopt(peer.in.socket.get(), SOL_SOCKET, SO_RCVLOWAT, &bytes, sizeof(bytes));
}

/// Books bytes of a large message that are where they belong.
void SocketTransport::take_piece(Peer& peer, std::size_t bytes) {
  Incoming& to = *peer.piece_of;
  to.received += bytes;
  peer.piece_left -= bytes;
  if (peer.piece_left > 0) return;
  peer.piece_of = nullptr;
  if (to.received < to.bytes) return;
  if (to.lent)
    peer.unsealed = &to;
  else
    end_incoming(peer, to);
}

/// No more of it comes. If it was lent, its receive ends only when the answer that ends the send is
/// written. After the receive this thread may block, as in CUDA, until the peer has gone on.
void SocketTransport::end_incoming(Peer& peer, Incoming& incoming) {
  peer.asked.erase(incoming.number);
  if (!incoming.lent || peer.stage == Peer::Stage::Ended) return end_receive(incoming);
  incoming.awaits_answer = true;
  peer.unanswered.push_back(&incoming);
  if (peer.spread) {
    peer.spread->owes_acknowledgement = true;
    ++peer.spread->owed_answers;
  } else {
    say(peer, Kind::Release, incoming.number);
    peer.frames.back().answers = 1;
  }
}

/// Its receive, if it still has one, is done.
void SocketTransport::end_receive(Incoming& incoming) {
  if (incoming.request != nullptr)
    completions_.push(*incoming.request, Status::ok(), incoming.bytes);
  incoming_.give(incoming);
}

/// Ends the oldest receives that wait for their answers: these are written, or never will be.
void SocketTransport::end_unanswered(Peer& peer, std::size_t count) {
  for (; count > 0 && !peer.unanswered.empty(); --count) {
    end_receive(*peer.unanswered.front());
    peer.unanswered.pop_front();
  }
}

/// Takes all whole frames out of the buffer. What is left waits for more.
void SocketTransport::sort_out(Peer& peer) {
  while (peer.alive && !peer.broken && peer.begin < peer.end) {
    const std::byte* at = peer.buffer.data() + peer.begin;
    const std::size_t there = peer.end - peer.begin;
    if (peer.piece_left > 0) {
      const std::size_t bytes = std::min(there, peer.piece_left);
      const Incoming& to = *peer.piece_of;
      if (to.request != nullptr) {
        std::memcpy(static_cast<std::byte*>(to.buffer.data) + to.received, at, bytes);
      }
      peer.begin += bytes;
      take_piece(peer, bytes);
      continue;
    }
    FrameHeader header;
    if (there < sizeof(header)) return;
    std::memcpy(&header, at, sizeof(header));
    if (!plausible(header)) return break_peer(peer, "it has sent what is no message");
    const std::size_t follows = header.kind == Kind::Message ? header.bytes : 0;
    if (there < sizeof(header) + follows) return;
    peer.begin += sizeof(header) + follows;
    if (!handle(peer, header, at + sizeof(header))) {
      return break_peer(peer, "it has sent a message that makes no sense (kind " +
                                  std::to_string(static_cast<int>(header.kind)) + ")");
    }
  }
}

/// False if the frame cannot be right.
bool SocketTransport::handle(Peer& peer, const FrameHeader& header, const std::byte* bytes) {
  if ((peer.unsealed != nullptr) != (header.kind == Kind::Seal)) return false;
  switch (header.kind) {
    case Kind::Seal:
      if (header.number == 0)
        end_incoming(peer, *std::exchange(peer.unsealed, nullptr));
      else
        break_peer(peer, "it has given this rank up");
      return true;
    case Kind::Message:
    case Kind::Offer:
      if (header.number < peer.next_heard) return false;
      if (header.kind == Kind::Offer && peer.spread && header.bytes <= kLargestSmall) return false;
      peer.next_heard = header.number + 1;
      arrive(peer, header, header.kind == Kind::Message ? bytes : nullptr);
      return true;
    case Kind::Push:
      if (!peer.spread || header.number < peer.next_heard) return false;
      peer.next_heard = header.number + 1;
      return hear_push(peer, header);
    case Kind::Acknowledge:
      return peer.spread && hear_acknowledgement(peer, header);
    case Kind::Withdraw:
      forget_offer(peer, header.number);
      return true;
    case Kind::Piece:
    case Kind::LentPiece: {
      const auto asked = peer.asked.find(header.number);
      if (peer.spread || asked == peer.asked.end() || header.bytes == 0 ||
          header.bytes > asked->second->bytes - asked->second->received) {
        return false;
      }
      peer.piece_of = asked->second;
      peer.piece_of->lent |= header.kind == Kind::LentPiece;
      peer.piece_left = header.bytes;
      return true;
    }
    case Kind::Ask:
      if (header.number >= peer.next_said) return false;
      start_transfer(peer, header.number);
      return true;
    case Kind::Release: {
      if (header.number >= peer.next_said) return false;
      for (auto* waiting : {&peer.offers, &peer.loans})
        if (const auto sent = waiting->extract(header.number))
          land(*sent.mapped(), sent.mapped()->end);
      return true;
    }
    case Kind::Goodbye:
      hear_goodbye(peer);
      return true;
  }
  return false;
}

/// A message whose bytes are here, or on offer (null).
void SocketTransport::arrive(Peer& peer, const FrameHeader& header, const std::byte* bytes) {
  const Envelope& envelope = header.envelope;
  if (!is_wanted(peer, envelope, header.bytes)) {
    if (bytes == nullptr && peer.alive) answer(peer, Kind::Release, header.number);
    return;
  }
  const Matcher::Match match = matcher_.match(peer.rank, envelope.key);
  if (match.request != nullptr) {
    if (bytes == nullptr) {
      return ask(peer, header.number, envelope.key, header.bytes, match.buffer, *match.request);
    }
    return fill(peer.rank, envelope.key, bytes, header.bytes, match.buffer, *match.request);
  }
  Kept& kept = kept_.take();
  kept.describe(peer.rank, envelope, header.bytes);
  kept.number = header.number;
  kept.whole = bytes != nullptr;
  if (kept.whole) kept.copy.assign(bytes, bytes + header.bytes);
  if (Pushed* const pushed = pushed_of(peer, header.number)) pushed->kept = &kept;
  matcher_.keep(kept);
}

/// Asks for a message on offer, now that there is a buffer for it.
void SocketTransport::ask(Peer& peer, std::uint64_t number, const Key& key, std::size_t bytes,
                          Buffer buffer, Request& request) {
  if (bytes > buffer.bytes) {
    completions_.push(request, too_long(peer.rank, key, bytes, buffer.bytes), 0);
    return answer(peer, Kind::Release, number);
  }
  Incoming& incoming = incoming_.take();
  incoming.kind = Operation::Kind::Receive;
  incoming.request = &request;
  incoming.peer = peer.rank;
  incoming.key = key;
  incoming.buffer = buffer;
  incoming.bytes = bytes;
  incoming.received = 0;
  incoming.lent = false;
  incoming.awaits_answer = false;
  incoming.number = number;
  RequestAccess::data(request) = static_cast<Operation*>(&incoming);
  peer.asked.emplace(number, &incoming);
  if (peer.spread && bytes > kLargestSmall) {
    flows_->expect(peer.rank, number, {static_cast<std::byte*>(buffer.data), bytes});
  }
  answer(peer, Kind::Ask, number);
}

/// Asks for a message, or releases it. One that is pushed comes anyway.
void SocketTransport::answer(Peer& peer, Kind kind, std::uint64_t number) {
  if (Pushed* const pushed = pushed_of(peer, number)) {
    pushed->kept = nullptr;
  } else {
    say(peer, kind, number);
  }
}

bool SocketTransport::take(Arrival& arrival, Buffer buffer, Request& request) {
  auto& kept = static_cast<Kept&>(arrival);
  if (kept.whole) {
    fill(kept.peer, kept.key, kept.copy.data(), kept.bytes, buffer, request);
  } else {
    ask(peer(kept.peer), kept.number, kept.key, kept.bytes, buffer, request);
  }
  kept_.give(kept);
  return true;
}

void SocketTransport::release(Arrival& arrival) {
  auto& kept = static_cast<Kept&>(arrival);
  Peer& from = peer(kept.peer);
  if (!kept.whole && from.alive) answer(from, Kind::Release, kept.number);
  kept_.give(kept);
}

/// The sender has withdrawn its offer, or the rest of what it has sent in part. A receive that was
/// to take it waits for another message.
void SocketTransport::forget_offer(Peer& peer, std::uint64_t number) {
  matcher_.release_if(
      [&](const Arrival& arrival) {
        return arrival.peer == peer.rank && !arrival.whole &&
               static_cast<const Kept&>(arrival).number == number;
      },
      [&](Arrival& arrival) { kept_.give(static_cast<Kept&>(arrival)); });
  if (peer.spread) peer.spread->pushed.erase(number);
  const auto asked = peer.asked.find(number);
  if (asked == peer.asked.end()) return;
  take_buffer_back(peer, number);
  Incoming& incoming = *asked->second;
  Request* request = std::exchange(incoming.request, nullptr);
  const Buffer buffer = incoming.buffer;
  const Key key = incoming.key;
  end_incoming(peer, incoming);
  if (request == nullptr) return;
  RequestAccess::data(*request) = nullptr;
  post_receive(peer.rank, key, buffer, *request);
}

}  // namespace tersum::transport
