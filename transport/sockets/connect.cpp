// The connections that this rank accepts: who connects and who is connected to both prove that they belong to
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
/// So long a peer that cannot be spoken to may take to say whether it has left.
constexpr auto kDoubt = 1s;
constexpr unsigned kBothWays = EPOLLIN | EPOLLOUT | EPOLLRDHUP;

address own_address(const SocketOptions& options) {
  if (!options.interface.empty())
    return control::offered_addresses(options.interface,
                                      control::address_on_the_way_to(options.root_host))
        .front();
  std::vector<address> root;
  if (!options.root_host.empty()) root = control::shared_addresses(options.root_host);
  return root.empty() ? control::outer_address() : address_towards({root.front(), 1});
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

}  // namespace

std::string socket_lane(const SocketOptions& options) {
  return "tcp/" + control::interface_with(own_address(options));
}

SocketTransport::SocketTransport(const SocketOptions& options, bool listens)
    : key_(control::join_key(options.secret, options.job)),
      encrypts_(options.encrypt),
      connections_(options.connections),
      threads_(static_cast<std::size_t>(std::max(options.threads, 0))),
      settings_(options.settings),
      paths_(options.paths),
      epoll_(::epoll_create1(EPOLL_CLOEXEC)) {
  if (encrypts_ && options.secret.empty())
    throw Error(
        Code::InvalidArgument,
        "encryption (TERSUM_ENCRYPT) needs a secret that all ranks know: set TERSUM_SECRET");
  const auto start_timer = [&](Channel& timer) {
    timer.socket = Descriptor(::timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC));
    return timer.socket && watch(timer, EPOLLIN);
  };
  if (listens) {
    const boost::asio::ip::address own = own_address(options);
    const bool everywhere = !paths_.empty() && options.interface.empty();
    lane_ = "tcp/" + control::interface_with(own);
    listening_.socket = listen_in(everywhere ? std::nullopt : std::optional(own), settings_.ports);
    settings_.tcp.apply(listening_.socket.get());
    spare_ = Descriptor(::fcntl(epoll_.get(), F_DUPFD_CLOEXEC, 0));
    own_ = address_at({own, local_endpoint(listening_.socket.get()).port()});
  }
  if (!epoll_ || !start_timer(timer_) || (settings_.rate_limit && !start_timer(pacer_)) ||
      (listens && !watch(listening_, EPOLLIN))) {
    throw Error(Code::System,
                std::string("cannot watch sockets with epoll: ") + std::strerror(errno));
  }
}

/// Edge-triggered: a channel's flags stay up until a call says that nothing is left. False, with
/// errno, if epoll refuses.
bool SocketTransport::watch(Channel& channel, unsigned events) {
  channel.not_for_children.emplace(channel.socket.get());
  epoll_event event{};
  event.events = events | EPOLLET;
  event.data.ptr = &channel;
  return ::epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, channel.socket.get(), &event) == 0;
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

/// The socket of a channel that is over.
Descriptor SocketTransport::unwatch(Channel& channel) {
  (void)::epoll_ctl(epoll_.get(), EPOLL_CTL_DEL, channel.socket.get(), nullptr);
  channel.not_for_children.reset();
  return std::move(channel.socket);
}

void SocketTransport::prepare(int socket) const {
  const int yes = 1;
  (void)::setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof(yes));
  settings_.tcp.apply(socket);
}

/// A connection whose greeting is over becomes one of the peer's two main ones, or a flow.
void SocketTransport::take_over(Peer& peer, std::uint16_t connection, Descriptor socket,
                                bool speaks, const control::Digest& key) {
  if (speaks && peer.stage == Peer::Stage::Ended) return socket.hang_up();
  std::unique_ptr<Encryption> encryption;
  if (encrypts_)
    encryption = std::make_unique<Encryption>(
        speaks ? Encryption::Side::Connects : Encryption::Side::Accepts, key);
  peer.wanted = true;  // so that it hears of our death, too
  activate(peer);
  if (connection > 0)
    return adopt_flow(peer, connection - 1u, std::move(socket), speaks, std::move(encryption));
  Channel& channel = speaks ? peer.out : peer.in;
  channel.socket = std::move(socket);
  channel.encryption = std::move(encryption);
  if (speaks) {
    peer.queue.begin(channel.socket.get(), stays_on_this_host(channel.socket.get()), others_,
                     settings_.steering);
    peer.stage = Peer::Stage::Open;
    channel.writable = true;
  } else {
    peer.buffer.resize(sizeof(FrameHeader) + kLargestSmall + (16 << 10));
    channel.readable = true;
  }
  if (!watch(channel, speaks ? kBothWays : EPOLLIN | EPOLLRDHUP))
    break_peer(peer, std::string("its connection cannot be watched: ") + std::strerror(errno));
}

bool SocketTransport::accept() {
  bool any = false;
  for (int i = 0; i < kAcceptsPerTurn && listening_.readable; ++i) {
    Descriptor socket(
        ::accept4(listening_.socket.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (socket) {
      prepare(socket.get());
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

void SocketTransport::greet(Descriptor socket, Peer* relayed, std::uint16_t connection) {
  if (strangers_.size() >= std::max(2 * size(), expected_) + kStrangersBeyondSize) {
    strangers_.front().done =
        true;  // a rank answers within a round trip: who waits longest is none
    (void)show_out();
  }
  Stranger& stranger = strangers_.emplace_back();
  stranger.channel.socket = std::move(socket);
  stranger.relayed = relayed;
  stranger.connection = connection;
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
    if (!stranger.done) continue;
    hang_up(stranger.channel);
    Peer* const peer = stranger.relayed;  // which goes to the relay again, too
    if (peer != nullptr && (peer->is_expected >> stranger.connection & 1) != 0 && peer->alive)
      call(*peer, stranger.connection, false);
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
            view_of(hello.rank), view_of(hello.connection), view_of(from.identity),
            view_of(to.identity)});
}

/// A stranger that knows the secret and this very transport is the peer that it says it is.
void SocketTransport::admit(Stranger& stranger) {
  const Hello& hello = stranger.hello;
  const bool listens = hello.magic == Hello::kListenerMagic;
  if ((hello.magic != Hello::kMagic && !listens) || hello.rank >= size()) return;
  Peer& peer = this->peer(static_cast<int>(hello.rank));
  if (hello.connection > peer.flows()) return;
  std::uint32_t& awaited = listens ? peer.calls_back : peer.is_expected;
  const std::uint32_t bit = 1u << hello.connection;
  Challenge challenge;
  challenge.nonce = stranger.nonce;
  const auto proof = [&](std::string_view label) {
    return prove(key_, label, challenge, hello, peer.address, own_);
  };
  if (!control::equal_in_constant_time(proof(listens ? kListenerLabel : kHelloLabel),
                                       hello.proof) ||
      (awaited & bit) == 0)
    return;
  Welcome welcome;
  welcome.verdict = peer.alive ? Welcome::Verdict::Open : Welcome::Verdict::GivenUp;
  welcome.proof = proof(peer.alive ? kOpenLabel : kGivenUpLabel);
  if (!write_small(stranger.channel.socket.get(), &welcome, sizeof(welcome)) || !peer.alive) return;
  take_over(peer, hello.connection, unwatch(stranger.channel), listens, proof(kEncryptionLabel));
  awaited &= ~bit;
  if (--expected_ == 0) close_port();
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
  strangers_stir_ |= listening_.readable = expected_ > 0;  // descriptors may be free again
  for (Call& call : calls_) {
    if (call.stage == Call::Stage::Resting) dial(call);
  }
  for (Peer& peer : all<Peer>()) {
    if (!peer.alive || peer.broken) continue;
    if (peer.spread) judge_flows(peer);
    if (peer.stage == Peer::Stage::Ended && !peer.left) {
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
