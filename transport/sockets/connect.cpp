// How connections come to be: who connects and who is connected to both prove that they belong to
// the job, before anything else is read.
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "transport/base/network_interfaces.hpp"
#include "transport/control/frames.hpp"
#include "transport/sockets/socket_transport_impl.hpp"

namespace tersum::transport {

namespace {

using boost::asio::ip::address;
using boost::asio::ip::tcp;
using control::view_of;
using namespace std::chrono_literals;

constexpr auto kStrangerTimeout = 2s;
constexpr std::size_t kStrangersBeyondSize = 64;
constexpr int kAcceptsPerTurn = 16;
constexpr auto kTick = 50ms;
/// So often a peer may hang up in the middle of the greeting, as it does when strangers crowd it.
constexpr int kAttempts = 40;
/// So long a peer that cannot be spoken to may take to say whether it has left.
constexpr auto kDoubt = 1s;
constexpr unsigned kBothWays = EPOLLIN | EPOLLOUT | EPOLLRDHUP;

address own_address(const SocketOptions& options) {
  if (!options.interface.empty()) return control::interface_addresses(options.interface).front();
  std::vector<address> root;
  if (!options.root_host.empty()) root = control::shared_addresses(options.root_host);
  return root.empty() ? control::outer_address() : address_towards({root.front(), 1});
}

template <class Ip>
tcp::endpoint endpoint_of(const SocketAddress& at) {
  typename Ip::bytes_type bytes;
  std::copy_n(at.ip.begin(), bytes.size(), bytes.begin());
  return {Ip(bytes), at.port};
}

SocketAddress address_at(const tcp::endpoint& endpoint) {
  SocketAddress described;
  described.port = endpoint.port();
  described.is_v6 = endpoint.address().is_v6() ? 1 : 0;
  if (endpoint.address().is_v6()) {
    std::ranges::copy(endpoint.address().to_v6().to_bytes(), described.ip.begin());
  } else {
    std::ranges::copy(endpoint.address().to_v4().to_bytes(), described.ip.begin());
  }
  described.identity = control::random_nonce();
  return described;
}

/// Errors of a network that may come back.
bool may_pass(int error) {
  return error == ETIMEDOUT || error == EHOSTUNREACH || error == ENETUNREACH ||
         error == EHOSTDOWN || error == ENETDOWN || error == EADDRNOTAVAIL || error == EAGAIN ||
         error == EINTR;
}

bool out_of_descriptors(int error) {
  return error == EMFILE || error == ENFILE || error == ENOBUFS || error == ENOMEM;
}

}  // namespace

std::string socket_lane(const SocketOptions& options) {
  return "tcp/" + control::interface_with(own_address(options));
}

SocketTransport::SocketTransport(const SocketOptions& options)
    : key_(control::join_key(options.secret, options.job)),
      encrypts_(options.encrypt),
      is_stripe_(options.is_stripe),
      epoll_(::epoll_create1(EPOLL_CLOEXEC)) {
  if (encrypts_ && options.secret.empty())
    throw Error(
        Code::InvalidArgument,
        "encryption (TERSUM_ENCRYPT) needs a secret that all ranks know: set TERSUM_SECRET");
  const boost::asio::ip::address own = own_address(options);
  lane_ = "tcp/" + control::interface_with(own);
  listening_.socket = listen_at({own, 0});
  timer_.socket = Descriptor(::timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC));
  if (!epoll_ || !timer_.socket || !watch(listening_, EPOLLIN) || !watch(timer_, EPOLLIN)) {
    throw Error(Code::System,
                std::string("cannot watch sockets with epoll: ") + std::strerror(errno));
  }
  spare_ = Descriptor(::fcntl(epoll_.get(), F_DUPFD_CLOEXEC, 0));
  own_ = address_at(local_endpoint(listening_.socket.get()));
}

/// Edge-triggered: a channel's flags stay up until a call says that nothing is left. False, with
/// errno, if epoll refuses.
bool SocketTransport::watch(Channel& channel, unsigned events, bool known) {
  channel.not_for_children.emplace(channel.socket.get());
  epoll_event event{};
  event.events = events | EPOLLET;
  event.data.ptr = &channel;
  return ::epoll_ctl(epoll_.get(), known ? EPOLL_CTL_MOD : EPOLL_CTL_ADD, channel.socket.get(),
                     &event) == 0;
}

/// Ends a connection. A child of fork() may still hold it, and then epoll would go on to tell of
/// it.
void SocketTransport::hang_up(Channel& channel) {
  if (!channel.socket) return;
  (void)::epoll_ctl(epoll_.get(), EPOLL_CTL_DEL, channel.socket.get(), nullptr);
  channel.not_for_children.reset();
  channel.encryption.reset();
  channel.socket.hang_up();
}

bool SocketTransport::accept() {
  bool any = false;
  for (int i = 0; i < kAcceptsPerTurn && listening_.readable; ++i) {
    Descriptor socket(
        ::accept4(listening_.socket.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (socket) {
      greet(std::move(socket));
      any = true;
    } else if (errno != EINTR && errno != ECONNABORTED &&
               !(out_of_descriptors(errno) && turn_one_away())) {
      listening_.readable = false;  // until epoll or a tick says otherwise
      if (errno != EAGAIN) want_tick();
    }
  }
  return any;
}

/// When all peers have connected, only strangers can come. The kernel refuses them from now on.
void SocketTransport::close_port() {
  hang_up(listening_);
  listening_.readable = false;
  spare_.close();
  for (Stranger& stranger : strangers_) stranger.done = true;
}

/// With no descriptor left, the next in line is told so instead of waiting for ever.
bool SocketTransport::turn_one_away() {
  spare_.close();
  Descriptor socket(
      ::accept4(listening_.socket.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
  Challenge refusal;
  refusal.state = Challenge::State::NoDescriptors;
  if (socket) (void)write_small(socket.get(), &refusal, sizeof(refusal));
  const bool turned = static_cast<bool>(socket);
  const int error = errno;
  socket.close();
  spare_ = Descriptor(::fcntl(epoll_.get(), F_DUPFD_CLOEXEC, 0));
  errno = error;
  return turned;
}

void SocketTransport::greet(Descriptor socket) {
  if (strangers_.size() >= size() + kStrangersBeyondSize) {
    hang_up(strangers_.front().channel);
    strangers_.pop_front();  // a rank answers within a round trip: who waits longest is none
  }
  Stranger& stranger = strangers_.emplace_back();
  stranger.channel.socket = std::move(socket);
  stranger.nonce = control::random_nonce();
  Challenge challenge;
  challenge.nonce = stranger.nonce;
  stranger.done = !write_small(stranger.channel.socket.get(), &challenge, sizeof(challenge)) ||
                  !watch(stranger.channel, EPOLLIN | EPOLLRDHUP);
  want_tick();
}

bool SocketTransport::hear_strangers() {
  strangers_stir_ = false;
  for (Stranger& stranger : strangers_) {
    if (!stranger.done && stranger.channel.readable) hear(stranger);
  }
  strangers_stir_ |= listening_.readable;
  return show_out();
}

/// Ends the connections of strangers that are done.
bool SocketTransport::show_out() {
  for (Stranger& stranger : strangers_) {
    if (stranger.done) hang_up(stranger.channel);
  }
  return std::erase_if(strangers_, [](const Stranger& stranger) { return stranger.done; }) > 0;
}

void SocketTransport::hear(Stranger& stranger) {
  const int result = read_exactly(stranger.channel.socket.get(), &stranger.hello,
                                  sizeof(stranger.hello), stranger.have);
  stranger.channel.readable = false;
  stranger.done = result != 0;
  if (result == 1) admit(stranger);
}

control::Digest prove(control::ByteView key, std::string_view label, const Challenge& challenge,
                      const Hello& hello, const SocketAddress& from, const SocketAddress& to) {
  return control::hmac_sha256(
      key, {control::as_bytes(label), view_of(challenge.nonce), view_of(hello.nonce),
            view_of(hello.rank), view_of(from.identity), view_of(to.identity)});
}

/// What the two sides say from now on; null if openly.
std::unique_ptr<Encryption> SocketTransport::encryption(Encryption::Side side,
                                                        const Challenge& challenge,
                                                        const Hello& hello,
                                                        const SocketAddress& from,
                                                        const SocketAddress& to) const {
  if (!encrypts_) return nullptr;
  return std::make_unique<Encryption>(side,
                                      prove(key_, kEncryptionLabel, challenge, hello, from, to));
}

/// A stranger that knows the secret and this very transport is the peer that it says it is.
void SocketTransport::admit(Stranger& stranger) {
  const Hello& hello = stranger.hello;
  if (hello.magic != Hello::kMagic || hello.rank >= size()) return;
  Peer& peer = this->peer(static_cast<int>(hello.rank));
  Challenge challenge;
  challenge.nonce = stranger.nonce;
  const control::Digest proof = prove(key_, kHelloLabel, challenge, hello, peer.address, own_);
  if (!control::equal_in_constant_time(proof, hello.proof) || !peer.is_expected) return;
  Welcome welcome;
  welcome.verdict = peer.alive ? Welcome::Verdict::Open : Welcome::Verdict::GivenUp;
  welcome.proof =
      prove(key_, peer.alive ? kOpenLabel : kGivenUpLabel, challenge, hello, peer.address, own_);
  if (!write_small(stranger.channel.socket.get(), &welcome, sizeof(welcome)) || !peer.alive) return;
  peer.buffer.resize(sizeof(FrameHeader) + kLargestSmall + (16 << 10));
  stranger.channel.not_for_children.reset();
  peer.in.socket = std::move(stranger.channel.socket);
  peer.in.encryption = encryption(Encryption::Side::Accepts, challenge, hello, peer.address, own_);
  peer.in.readable = true;
  (void)watch(peer.in, EPOLLIN | EPOLLRDHUP, true);  // only tells epoll whose it is now
  peer.wanted = true;                                // so that it hears of our death, too
  activate(peer);
  peer.is_expected = false;
  if (--expected_ == 0) close_port();
}

void SocketTransport::open(Peer& peer) {
  const tcp::endpoint to = peer.address.is_v6 != 0
                               ? endpoint_of<boost::asio::ip::address_v6>(peer.address)
                               : endpoint_of<boost::asio::ip::address_v4>(peer.address);
  peer.out.readable = peer.out.writable = peer.out.ending = false;
  peer.out.socket =
      Descriptor(::socket(to.protocol().family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!peer.out.socket) return connection_failed(peer, errno);
  const int yes = 1;
  (void)::setsockopt(peer.out.socket.get(), IPPROTO_TCP, TCP_NODELAY, &yes, sizeof(yes));
  if (::connect(peer.out.socket.get(), to.data(), static_cast<socklen_t>(to.size())) != 0 &&
      errno != EINPROGRESS) {
    return connection_failed(peer, errno);
  }
  peer.stage = Peer::Stage::Connecting;
  if (!watch(peer.out, kBothWays)) connection_failed(peer, errno);
}

void SocketTransport::connection_failed(Peer& peer, int error) {
  hang_up(peer.out);
  const std::string reason = std::strerror(error);
  if (out_of_descriptors(error)) {
    return lose_voice(peer, "this process can open no connection to it (" + reason +
                                "); raise the limit of open files (ulimit -n)");
  }
  if (error == ECONNREFUSED || error == ECONNRESET) {
    return lose_voice(peer, "its process has ended (" + reason + ")");
  }
  if (!may_pass(error)) return lose_voice(peer, "no connection to it can be made: " + reason);
  rest(peer);  // whether the peer is alive is for heartbeats to say
}

/// Tries again at the next tick.
void SocketTransport::rest(Peer& peer) {
  hang_up(peer.out);
  peer.stage = Peer::Stage::Resting;
  want_tick();
}

/// Moves the greeting on as far as it goes.
void SocketTransport::shake_hands(Peer& peer) {
  using Stage = Peer::Stage;
  if (peer.stage == Stage::Connecting) {
    if (!peer.out.writable && !peer.out.ending) return;
    int error = 0;
    socklen_t size = sizeof(error);
    (void)::getsockopt(peer.out.socket.get(), SOL_SOCKET, SO_ERROR, &error, &size);
    if (error != 0) return connection_failed(peer, error);
    peer.queue.begin(peer.out.socket.get(), peer.address.ip == own_.ip, others_);
    peer.stage = Stage::Greeted;
    peer.have = 0;
  }
  if (!peer.out.readable) return;
  const bool greeted = peer.stage == Stage::Greeted;
  void* into = greeted ? static_cast<void*>(&peer.challenge) : &peer.welcome;
  const std::size_t size = greeted ? sizeof(peer.challenge) : sizeof(peer.welcome);
  const int result = read_exactly(peer.out.socket.get(), into, size, peer.have);
  if (result == 0) peer.out.readable = false;
  if (result == 0) return;
  if (result < 0) {
    if (++peer.attempts < kAttempts) return rest(peer);
    return lose_voice(peer, "it does not let this rank connect");
  }
  peer.have = 0;
  if (greeted) {
    if (peer.challenge.magic != Challenge::kMagic) {
      return lose_voice(peer, "another program answers at its address");
    }
    if (peer.challenge.state == Challenge::State::NoDescriptors) {
      return lose_voice(peer,
                        "it cannot take one more connection; raise its limit of open files "
                        "(ulimit -n)");
    }
    peer.hello.rank = static_cast<std::uint32_t>(rank());
    peer.hello.nonce = control::random_nonce();
    peer.hello.proof = prove(key_, kHelloLabel, peer.challenge, peer.hello, own_, peer.address);
    peer.stage = Stage::Answered;
    if (!write_small(peer.out.socket.get(), &peer.hello, sizeof(peer.hello))) rest(peer);
    return;
  }
  const bool open = peer.welcome.verdict == Welcome::Verdict::Open;
  const control::Digest proof = prove(key_, open ? kOpenLabel : kGivenUpLabel, peer.challenge,
                                      peer.hello, own_, peer.address);
  if (!control::equal_in_constant_time(proof, peer.welcome.proof)) {
    return lose_voice(peer, "another program answers at its address");
  }
  if (!open) return lose_voice(peer, "it has given this rank up");
  peer.out.encryption =
      encryption(Encryption::Side::Connects, peer.challenge, peer.hello, own_, peer.address);
  peer.stage = Stage::Open;
  peer.out.writable = true;
}

void SocketTransport::want_tick() {
  if (std::exchange(ticking_, true)) return;
  itimerspec when{};
  when.it_value.tv_nsec = std::chrono::nanoseconds(kTick).count();
  (void)::timerfd_settime(timer_.socket.get(), 0, &when, nullptr);
}

/// Looks at all that waits for time to pass.
bool SocketTransport::tick() {
  timer_.readable = false;
  ticking_ = false;
  const auto now = Clock::now();
  for (Stranger& stranger : strangers_) stranger.done |= now - stranger.since > kStrangerTimeout;
  (void)show_out();
  if (!strangers_.empty()) want_tick();
  strangers_stir_ = listening_.readable = expected_ > 0;  // descriptors may be free again
  for (Peer& peer : all<Peer>()) {
    if (!peer.alive || peer.broken) continue;
    if (peer.stage == Peer::Stage::Resting) {
      peer.stage = Peer::Stage::None;
      activate(peer);
    } else if (peer.stage == Peer::Stage::Ended) {
      if (now - peer.doubted > kDoubt) {
        break_peer(peer, peer.doubt);
      } else {
        want_tick();
      }
    }
  }
  return true;
}

}  // namespace tersum::transport
