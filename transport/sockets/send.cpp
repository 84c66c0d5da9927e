// What this rank says: frames in order, and between them pieces of large messages in turn.
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {

namespace {

/// So many frames go into one system call.
constexpr std::size_t kFramesPerCall = 16;

}  // namespace

void SocketTransport::say(Peer& peer, Kind kind, std::uint64_t number, std::size_t bytes,
                          const Envelope& envelope, Outgoing* of) {
  Frame frame;
  frame.header.kind = kind;
  frame.header.number = number;
  frame.header.bytes = bytes;
  frame.header.envelope = envelope;
  frame.data = of == nullptr ? nullptr : of->data + of->cut;
  frame.of = of;
  peer.frames.push_back(frame);
  peer.wanted = true;
  activate(peer);
}

/// The next piece of the large message whose turn it is. A turn is kLongPieceBytes.
void SocketTransport::cut_piece(Peer& peer) {
  Outgoing& sent = *peer.transfers.front();
  peer.transfers.pop_front();
  const std::size_t most = peer.queue.is_fast() ? kLongPieceBytes : kPieceBytes;
  const std::size_t bytes = std::min(most - sent.cut % most, sent.bytes - sent.cut);
  // A loan cannot be cancelled. On a slow link a failed call would wait too long for its end.
  if (sent.cut == 0 && sent.bytes >= kSmallestLent && !encrypts_ && !settings_.rate_limit &&
      peer.queue.drains_soon()) {
    if (!peer.seal) peer.seal = make_seal();
    sent.lent = peer.seal != nullptr;
  }
  say(peer, sent.lent ? Kind::LentPiece : Kind::Piece, sent.number, bytes, {}, &sent);
  sent.cut += bytes;
  peer.has_piece = true;
  if (sent.cut == sent.bytes) {
    if (sent.lent) say(peer, Kind::Seal, 0);
  } else if (sent.cut % kLongPieceBytes == 0) {
    peer.transfers.push_back(&sent);
  } else {
    peer.transfers.push_front(&sent);
  }
}

/// Encrypted bytes can be left when all frames have gone, and the two sides greet each other first.
bool SocketTransport::has_more_to_say(const Peer& peer) {
  const Encryption* const encryption = peer.out.encryption.get();
  return !(peer.frames.empty() && peer.transfers.empty()) ||
         (encryption != nullptr && (encryption->unsent() || !encryption->is_open()));
}

/// What one system call says: bytes that are all copied, or all lent.
struct SocketTransport::Batch {
  std::array<iovec, 2 * kFramesPerCall> parts;
  std::size_t count = 0, bytes = 0;
  bool lent = false;
  bool more = false;  ///< follows at once, so packets need not leave half empty
};

SocketTransport::Batch SocketTransport::next_batch(const Peer& peer) {
  Batch batch;
  std::size_t skip = peer.written;
  const auto add = [&](const void* data, std::size_t bytes, bool lent) {
    const std::size_t skipped = std::min(skip, bytes);
    skip -= skipped;
    if (bytes == skipped) return;
    batch.more |= batch.count > 0 && batch.lent != lent;
    if (batch.more) return;
    const auto* from = static_cast<const std::byte*>(data) + skipped;
    batch.parts[batch.count++] = {const_cast<std::byte*>(from), bytes - skipped};
    batch.bytes += bytes - skipped;
    batch.lent = lent;
  };
  for (std::size_t i = 0; i < std::min(peer.frames.size(), kFramesPerCall); ++i) {
    const Frame& frame = peer.frames[i];
    const bool is_seal = frame.header.kind == Kind::Seal;
    add(is_seal ? peer.seal.get() : &frame.header, sizeof(FrameHeader), is_seal);
    if (frame.of != nullptr) add(frame.data, frame.header.bytes, frame.of->lent);
  }
  batch.more |= !peer.transfers.empty() && peer.transfers.front()->cut % kLongPieceBytes != 0;
  return batch;
}

/// As sendmsg().
ssize_t SocketTransport::write(Peer& peer, Batch& batch) {
  const int socket = peer.out.socket.get();
  auto parts = std::span(batch.parts).first(batch.count);
  if (peer.out.encryption) return peer.out.encryption->send(socket, parts);
  if (batch.lent) {
    if (const auto sent = pages_.send(socket, parts, batch.more)) return *sent;
    // These bytes are copied then. But a copy of the seal could not be broken.
    errno = ENOBUFS;
    if (peer.frames.front().header.kind == Kind::Seal && pages_.was_used()) return -1;
    parts = parts.first(1);
    batch.bytes = parts.front().iov_len;
  }
  msghdr message{};
  message.msg_iov = parts.data();
  message.msg_iovlen = parts.size();
  const ssize_t sent =
      ::sendmsg(socket, &message, MSG_NOSIGNAL | MSG_DONTWAIT | (batch.more ? MSG_MORE : 0));
  // Epoll tells when there is room again.
  if (sent >= 0 && static_cast<std::size_t>(sent) < batch.bytes) peer.out.writable = false;
  return sent;
}

void SocketTransport::write(Peer& peer) {
  std::size_t turn = 0;
  while (peer.out.writable && turn < kBytesPerTurn) {
    if (!peer.has_piece && !peer.transfers.empty()) cut_piece(peer);
    if (!has_more_to_say(peer)) return;
    Batch batch = next_batch(peer);
    if (settings_.rate_limit && !fit_to_rate(peer, batch)) return;
    const ssize_t n = write(peer, batch);
    if (n < 0) {
      if (errno == EINTR) continue;
      if (errno != EAGAIN) return lose_voice(peer, std::strerror(errno));
      peer.out.writable = false;
      return;
    }
    const auto bytes = static_cast<std::size_t>(n);
    turn += bytes;
    peer.pace.allowed -= std::min(peer.pace.allowed, bytes);
    peer.queue.count(peer.out.socket.get(), bytes, sent_);
    written(peer, bytes);
  }
}

/// Cuts the batch to what the rate limit lets go now. False: the peer has to wait for its turn.
bool SocketTransport::fit_to_rate(Peer& peer, Batch& batch) {
  if (batch.bytes == 0) return true;  // TLS has something left to say
  if (!take_turn(peer.pace, batch.bytes)) return false;
  std::size_t left = batch.bytes;
  for (batch.count = 0; left > 0; ++batch.count) {
    std::size_t& length = batch.parts[batch.count].iov_len;
    left -= length = std::min(length, left);
  }
  batch.more = false;
  return true;
}

/// Lowers `bytes` to what the rate limit lets go now. False: the sender has to wait for its turn.
bool SocketTransport::take_turn(Pace& pace, std::size_t& bytes) {
  RateLimit& limit = *settings_.rate_limit;
  if (pace.allowed == 0) {
    pace.allowed = std::min(bytes, limit.turn_bytes());
    pace.allowed_at = limit.reserve(pace.allowed);
  }
  pace.is_waiting = Clock::now() < pace.allowed_at;
  if (pace.is_waiting) wake_at(pace.allowed_at);
  bytes = std::min(bytes, pace.allowed);
  return !pace.is_waiting;
}

void SocketTransport::wake_at(Clock::time_point when) {
  if (when >= pacer_at_) return;
  pacer_at_ = when;
  const std::int64_t nanoseconds = std::chrono::nanoseconds(when.time_since_epoch()).count();
  itimerspec time{};
  time.it_value = {.tv_sec = nanoseconds / 1'000'000'000, .tv_nsec = nanoseconds % 1'000'000'000};
  (void)::timerfd_settime(pacer_.socket.get(), TFD_TIMER_ABSTIME, &time, nullptr);
}

bool SocketTransport::resume_paced() {
  pacer_.readable = false;
  pacer_at_ = Clock::time_point::max();
  for (Peer& peer : all<Peer>()) {
    if (std::exchange(peer.pace.is_waiting, false)) activate(peer);
    if (peer.spread && std::exchange(peer.spread->pace.is_waiting, false)) activate(peer);
  }
  return true;
}

/// Ends the frames that have gone out, and the messages that end with them.
void SocketTransport::written(Peer& peer, std::size_t bytes) {
  peer.written += bytes;
  // What TLS has just taken may not be in the socket yet. All that it has taken before is.
  const std::size_t unsent = peer.out.encryption && peer.out.encryption->unsent() ? bytes : 0;
  while (!peer.frames.empty()) {
    const Frame frame = peer.frames.front();
    if (peer.written - unsent < frame.length()) return;
    peer.written -= frame.length();
    peer.frames.pop_front();
    end_unanswered(peer, frame.answers);
    if (frame.header.kind == Kind::Piece || frame.header.kind == Kind::LentPiece)
      peer.has_piece = false;
    if (frame.of == nullptr) continue;
    if (frame.data + frame.header.bytes != frame.of->data + frame.of->bytes) continue;
    if (frame.of->lent)
      peer.loans.emplace(frame.of->number, frame.of);
    else
      land(*frame.of, Status::ok());
  }
}

/// The receiver has a buffer now. The offer may have been withdrawn in the meantime.
void SocketTransport::start_transfer(Peer& peer, std::uint64_t number) {
  const auto offer = peer.offers.find(number);
  if (offer == peer.offers.end()) return;
  Outgoing& sent = *peer.offers.extract(offer).mapped();
  if (peer.spread) return start_spreading(peer, sent);
  peer.transfers.push_back(&sent);
  activate(peer);
}

void SocketTransport::land(Outgoing& sent, const Status& status) {
  auto& sends = peer(sent.peer).sends;
  sends[sent.position] = sends.back();
  sends[sent.position]->position = sent.position;
  sends.pop_back();
  completions_.push(*sent.request, status, status.is_ok() ? sent.bytes : 0);
  outgoing_.give(sent);
}

/// Ends a send: at once if nothing has gone out but an offer, else with the piece that is under
/// way. What was lent ends when its receiver releases it.
void SocketTransport::withdraw(Outgoing& sent, const Status& cause) {
  Peer& to = peer(sent.peer);
  if (to.offers.erase(sent.number) > 0) {
    say(to, Kind::Withdraw, sent.number);
    return land(sent, cause);
  }
  if (std::erase(to.transfers, &sent) > 0) {
    sent.bytes = sent.cut;
    say(to, Kind::Withdraw, sent.number);
    const auto is_piece = [&](const Frame& queued) { return queued.of == &sent; };
    sent.end = cause;
    if (std::ranges::any_of(to.frames, is_piece)) return;
    if (!sent.lent) return land(sent, cause);
    to.loans.emplace(sent.number, &sent);
    return;
  }
  auto untouched = to.frames.begin();
  for (std::size_t begun = 0; begun < to.written && untouched != to.frames.end(); ++untouched)
    begun += untouched->length();
  const auto frame = std::find_if(untouched, to.frames.end(), [&](const Frame& queued) {
    return queued.of == &sent && queued.header.kind == Kind::Message;
  });
  if (frame == to.frames.end()) {
    if (to.spread) stop_spreading(to, sent, cause);
    return;
  }
  to.frames.erase(frame);
  land(sent, cause);
}

}  // namespace tersum::transport
