// How connections end: peers that die, are given up or leave, and this rank's own end.
#include <sys/socket.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstring>
#include <utility>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {

/// Nobody speaks on the connection that this rank has opened; it can only end.
void SocketTransport::hear_end(Peer& peer) {
  if (peer.out.encryption &&
      !peer.out.encryption->is_open()) {  // this is the other side's greeting
    peer.out.readable = false;
    peer.out.writable = true;
    return;
  }
  std::byte unexpected;
  const ssize_t n = ::recv(peer.out.socket.get(), &unexpected, 1, MSG_DONTWAIT);
  if (n < 0 && (errno == EAGAIN || errno == EINTR)) {
    peer.out.readable = errno == EINTR;
  } else {
    lose_voice(peer, n < 0 ? std::string("its connection broke: ") + std::strerror(errno)
                           : "its connection has closed without a good-bye");
  }
}

/// What the peer has sent over flows may still be on its way.
void SocketTransport::hear_goodbye(Peer& peer) {
  peer.left = true;
  if (!peer.spread) return break_peer(peer, "it has left the job");
  hang_up(peer.in);
  hang_up(peer.out);
  peer.in.readable = false;
  peer.begin = peer.end;
  peer.stage = Peer::Stage::Ended;
  end_unanswered(peer, peer.unanswered.size());
  peer.spread->doubted = Clock::now();
  judge_flows(peer);
}

/// This rank cannot speak to the peer any more. Whether that is a failure is for the peer to say,
/// if it still can: it may have left in good order, and its good-bye be on its way.
void SocketTransport::lose_voice(Peer& peer, const std::string& why) {
  peer.stage = Peer::Stage::Ended;
  hang_up(peer.out);
  end_unanswered(peer, peer.unanswered.size());
  if (!peer.in.socket) return break_peer(peer, why);
  peer.doubt = why;
  peer.doubted = Clock::now();
  peer.in.readable = static_cast<bool>(peer.in.socket);
  activate(peer);
  want_tick();
}

/// The other side notices by its broken connections.
void SocketTransport::part(int rank, const Status& cause, bool /*tell*/) {
  Peer& from = peer(rank);
  end_transfers(from, cause);
  from.frames.clear();
  drop_calls(from);
  if (from.spread) close_flows(from);
  hang_up(from.in);
  hang_up(from.out);
  from.stage = Peer::Stage::Ended;
  std::vector<std::byte>().swap(from.buffer);
  from.begin = from.end = 0;
}

/// The kernel must send no more of what was lent, and the peer must not believe what is on its way.
void SocketTransport::end_loans(Peer& peer) {
  if (std::ranges::none_of(peer.sends, &Outgoing::lent)) return;
  std::atomic_ref(peer.seal->number).exchange(1);
  const sockaddr nowhere{AF_UNSPEC, {}};  // resets the connection, and empties its queue
  (void)::connect(peer.out.socket.get(), &nowhere, sizeof(nowhere));
}

/// Ends all requests that are under way with a peer.
void SocketTransport::end_transfers(Peer& peer, const Status& cause) {
  end_loans(peer);
  end_unanswered(peer, peer.unanswered.size());
  if (peer.spread) end_spreading(peer);
  peer.loans.clear();
  peer.transfers.clear();
  peer.offers.clear();
  while (!peer.sends.empty()) land(*peer.sends.back(), cause);
  for (const auto& [number, incoming] : peer.asked) {
    if (incoming->request != nullptr) completions_.push(*incoming->request, cause, 0);
    incoming_.give(*incoming);
  }
  peer.asked.clear();
  peer.piece_of = peer.unsealed = nullptr;
  peer.piece_left = 0;
}

bool SocketTransport::busy() const {
  return std::ranges::any_of(all<Peer>(), [](const Peer& peer) {
    return peer.alive && peer.stage != Peer::Stage::Ended &&
           !(peer.frames.empty() && peer.sends.empty() && peer.asked.empty() &&
             !(peer.spread && peer.spread->owes_acknowledgement) &&
             !(peer.out.encryption && peer.out.encryption->unsent()));
  });
}

/// Requests that are still under way end before. Whoever was sent half a frame, or still has a loan,
/// hears no good-bye: to it this is a broken connection.
void SocketTransport::say_goodbye(Clock::time_point until) {
  for (Peer& peer : all<Peer>()) {
    if (!peer.alive || peer.stage == Peer::Stage::Ended) continue;
    if (peer.stage == Peer::Stage::None && !peer.in.socket) continue;
    const bool half_said = peer.written > 0 || std::ranges::any_of(peer.sends, &Outgoing::lent);
    end_transfers(peer, {Code::Aborted, "the transport was closed"});
    peer.frames.clear();
    peer.has_piece = false;
    if (half_said) {
      hang_up(peer.out);
      peer.stage = Peer::Stage::Ended;
    } else {
      say(peer, Kind::Goodbye, 0);
    }
  }
  wait(until, [&] { return !busy(); });
}

void SocketTransport::shut() noexcept {
  listening_.not_for_children.reset();
  listening_.socket.close();
  strangers_.clear();
  calls_.clear();
  flows_.reset();
  flow_bell_.readable = false;
}

}  // namespace tersum::transport
