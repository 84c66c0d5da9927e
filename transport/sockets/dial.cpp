// The connections that this rank opens: to a peer, or to a relay that joins them with the peer's.
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {
namespace {

/// So often a peer may hang up in the middle of the greeting, as it does when strangers crowd it.
constexpr int kAttempts = 40;

/// Errors of a network that may come back.
bool may_pass(int error) {
  return error == ETIMEDOUT || error == EHOSTUNREACH || error == ENETUNREACH ||
         error == EHOSTDOWN || error == ENETDOWN || error == EADDRNOTAVAIL || error == EAGAIN ||
         error == EINTR;
}

}  // namespace

/// Starts the connections with `peer` that are this rank's to open.
void SocketTransport::open(Peer& peer) {
  peer.stage = Peer::Stage::Connecting;
  if (peer.path.kind == Path::Kind::IsDialled) return;
  for (std::uint16_t connection = 0; connection <= peer.flows(); ++connection) {
    call(peer, connection, true);
    if (peer.path.kind != Path::Kind::Direct) call(peer, connection, false);
  }
}

void SocketTransport::call(Peer& peer, std::uint16_t connection, bool speaks) {
  Call& made = calls_.emplace_back();
  made.peer = &peer;
  made.connection = connection;
  made.speaks = speaks;
  dial(made);
}

void SocketTransport::dial(Call& call) {
  const Peer& peer = *call.peer;
  call.at_relay = peer.path.kind == Path::Kind::Relayed;
  const boost::asio::ip::tcp::endpoint to(peer.path.address,
                                          call.at_relay ? peer.path.relay_port : peer.address.port);
  Channel& channel = call.channel;
  channel.readable = channel.writable = channel.ending = false;
  channel.socket =
      Descriptor(::socket(to.protocol().family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!channel.socket) return call_failed(call, errno);
  prepare(channel.socket.get());
  if (::connect(channel.socket.get(), to.data(), static_cast<socklen_t>(to.size())) != 0 &&
      errno != EINPROGRESS) {
    return call_failed(call, errno);
  }
  call.stage = Call::Stage::Connecting;
  if (!watch(channel, EPOLLIN | EPOLLOUT | EPOLLRDHUP)) call_failed(call, errno);
}

void SocketTransport::call_failed(Call& call, int error) {
  const std::string reason = std::strerror(error);
  if (out_of_descriptors(error)) {
    end_call(call, "this process can open no connection to it (" + reason +
                       "); raise the limit of open files (ulimit -n)");
  } else if (error == ECONNREFUSED || error == ECONNRESET) {
    end_call(call,
             std::string(call.at_relay ? "the rank that relays its messages" : "its process") +
                 " has ended (" + reason + ")");
  } else if (may_pass(error)) {
    rest(call);  // whether the peer is alive is for heartbeats to say
  } else {
    end_call(call, "no connection to it can be made: " + reason);
  }
}

void SocketTransport::end_call(Call& call, const std::string& why) {
  hang_up(call.channel);
  call.stage = Call::Stage::Done;
  if (call.connection > 0) return doubt_flows(*call.peer, why);
  if (call.peer->stage != Peer::Stage::Ended) lose_voice(*call.peer, why);
}

/// Tries again at the next tick.
void SocketTransport::rest(Call& call) {
  hang_up(call.channel);
  call.stage = Call::Stage::Resting;
  want_tick();
}

void SocketTransport::drop_calls(const Peer& peer) {
  for (Call& call : calls_) {
    if (call.peer != &peer) continue;
    hang_up(call.channel);
    call.stage = Call::Stage::Done;
  }
}

/// Moves all greetings on as far as they go.
bool SocketTransport::move_calls() {
  for (Call& call : calls_) {
    while (move_call(call)) {
    }
  }
  return std::erase_if(calls_, [](const Call& call) { return call.stage == Call::Stage::Done; }) >
         0;
}

/// One step. False if the call has to wait, or is over.
bool SocketTransport::move_call(Call& call) {
  using Stage = Call::Stage;
  Channel& channel = call.channel;
  if (call.stage == Stage::Resting || call.stage == Stage::Done) return false;
  if (call.stage == Stage::Connecting) {
    if (!channel.writable && !channel.ending) return false;
    int error = 0;
    socklen_t size = sizeof(error);
    (void)::getsockopt(channel.socket.get(), SOL_SOCKET, SO_ERROR, &error, &size);
    call.stage = Stage::Greeted;
    call.have = 0;
    if (error != 0) call_failed(call, error);
    return true;
  }
  if (!channel.readable) return false;
  const bool greeted = call.stage == Stage::Greeted;
  void* into = greeted ? static_cast<void*>(&call.challenge) : &call.welcome;
  const std::size_t size = greeted ? sizeof(call.challenge) : sizeof(call.welcome);
  const int result = read_exactly(channel.socket.get(), into, size, call.have);
  if (result == 0) {
    channel.readable = false;
  } else if (result < 0 && ++call.attempts < kAttempts) {
    rest(call);
  } else if (result < 0) {
    end_call(call, "it does not let this rank connect");
  } else {
    call.have = 0;
    greeted ? answer_challenge(call) : hear_welcome(call);
  }
  return true;
}

void SocketTransport::answer_challenge(Call& call) {
  if (call.challenge.magic != Challenge::kMagic) {
    return end_call(call, "another program answers at its address");
  }
  if (call.challenge.state == Challenge::State::NoDescriptors) {
    return end_call(
        call, "it cannot take one more connection; raise its limit of open files (ulimit -n)");
  }
  const SocketAddress& other = call.peer->address;
  Hello& hello = call.hello;
  hello.rank = static_cast<std::uint16_t>(rank());
  hello.connection = call.connection;
  hello.magic = call.speaks ? Hello::kMagic : Hello::kListenerMagic;
  if (call.at_relay) {
    hello.nonce = call.speaks ? relay_token(own_, other, call.connection)
                              : relay_token(other, own_, call.connection);
    hello.proof = prove_to_relay(key_, call.challenge, hello);
  } else {
    hello.nonce = control::random_nonce();
    hello.proof =
        prove(key_, call.speaks ? kHelloLabel : kListenerLabel, call.challenge, hello, own_, other);
  }
  call.stage = Call::Stage::Answered;
  if (!write_small(call.channel.socket.get(), &hello, sizeof(hello))) rest(call);
}

void SocketTransport::hear_welcome(Call& call) {
  Peer& peer = *call.peer;
  if (call.at_relay) {  // The peer is at the other end now. Who will listen greets who will speak.
    call.at_relay = false;
    call.stage = call.speaks ? Call::Stage::Greeted : Call::Stage::Done;
    if (!call.speaks) greet(unwatch(call.channel), &peer, call.connection);
    return;
  }
  const bool is_open = call.welcome.verdict == Welcome::Verdict::Open;
  const control::Digest proof = prove(key_, is_open ? kOpenLabel : kGivenUpLabel, call.challenge,
                                      call.hello, own_, peer.address);
  if (!control::equal_in_constant_time(proof, call.welcome.proof)) {
    return end_call(call, "another program answers at its address");
  }
  if (!is_open) return end_call(call, "it has given this rank up");
  call.stage = Call::Stage::Done;
  take_over(peer, call.connection, unwatch(call.channel), call.speaks,
            prove(key_, kEncryptionLabel, call.challenge, call.hello, own_, peer.address));
}

}  // namespace tersum::transport
