#include "transport/base/tcp_settings.hpp"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <charconv>
#include <cstring>
#include <string_view>

#include "tersum/error.hpp"

namespace tersum::transport {
namespace {

constexpr int kLastPort = 65535;

void set_option(int socket, int level, int name, int value) noexcept {
  (void)::setsockopt(socket, level, name, &value, sizeof(value));
}

std::uint16_t port_number(std::string_view text) {
  int port = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), port);
  if (error != std::errc{} || end != text.data() + text.size() || port < 1 || port > kLastPort) {
    throw Error(Code::InvalidArgument, "ports are numbers from 1 to 65535");
  }
  return static_cast<std::uint16_t>(port);
}

/// Invalid, with errno, if the socket cannot listen there.
Descriptor try_listening(const boost::asio::ip::tcp::endpoint& at) {
  Descriptor socket(
      ::socket(at.protocol().family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!socket) return socket;
  if (at.port() != 0) set_option(socket.get(), SOL_SOCKET, SO_REUSEADDR, 1);
  if (at.address().is_v6()) set_option(socket.get(), IPPROTO_IPV6, IPV6_V6ONLY, 0);
  if (::bind(socket.get(), at.data(), static_cast<socklen_t>(at.size())) != 0 ||
      ::listen(socket.get(), SOMAXCONN) != 0) {
    const int error = errno;
    socket.close();
    errno = error;
  }
  return socket;
}

boost::asio::ip::address any_address() {
  const boost::asio::ip::address both = boost::asio::ip::address_v6::any();
  const Descriptor socket(::socket(AF_INET6, SOCK_STREAM | SOCK_CLOEXEC, 0));
  return socket ? both : boost::asio::ip::address_v4::any();
}

}  // namespace

PortRange parse_port_range(const std::string& text) {
  if (text.empty()) return {};
  const std::size_t dash = text.find('-');
  const std::string_view all = text;
  const std::uint16_t first = port_number(all.substr(0, dash));
  const std::uint16_t last = dash == std::string::npos ? first : port_number(all.substr(dash + 1));
  if (last < first) throw Error(Code::InvalidArgument, "the lower port comes first");
  return {first, last, true};
}

PortRange ports_after(std::uint16_t port) {
  if (port == 0 || port == kLastPort) return {};
  return {static_cast<std::uint16_t>(port + 1),
          static_cast<std::uint16_t>(std::min(port + 99, kLastPort)), false};
}

Descriptor listen_in(const std::optional<boost::asio::ip::address>& address,
                     const PortRange& ports) {
  const boost::asio::ip::address at = address ? *address : any_address();
  const std::string what =
      "cannot listen for other ranks" + (address ? " at " + at.to_string() : "") + ": ";
  for (int i = 0; i < ports.count(); ++i) {
    Descriptor socket = try_listening({at, static_cast<std::uint16_t>(ports.last - i)});
    if (socket) return socket;
    if (errno != EADDRINUSE && errno != EACCES) {
      throw Error(Code::System, what + std::strerror(errno));
    }
  }
  if (ports.is_required) {
    throw Error(Code::System, what + "no port from " + std::to_string(ports.first) + " to " +
                                  std::to_string(ports.last) + " is free; widen TERSUM_PORT_RANGE");
  }
  Descriptor socket = try_listening({at, 0});
  if (!socket) throw Error(Code::System, what + std::strerror(errno));
  return socket;
}

void TcpSettings::apply(int socket) const noexcept {
  if (keepalive.count() > 0) {
    constexpr int kMostProbes = 127;  // heartbeats decide whether a peer is lost
    set_option(socket, SOL_SOCKET, SO_KEEPALIVE, 1);
    set_option(socket, IPPROTO_TCP, TCP_KEEPIDLE, static_cast<int>(keepalive.count()));
    set_option(socket, IPPROTO_TCP, TCP_KEEPINTVL, static_cast<int>(keepalive.count()));
    set_option(socket, IPPROTO_TCP, TCP_KEEPCNT, kMostProbes);
  }
  if (traffic_class != 0) {  // an IPv6 socket may carry either version
    set_option(socket, IPPROTO_IP, IP_TOS, traffic_class);
    set_option(socket, IPPROTO_IPV6, IPV6_TCLASS, traffic_class);
  }
}

LinkSpeed speed_of(int socket) noexcept {
  // The kernel's tcp_info as far as we need it; glibc's ends earlier.
  struct {
    std::array<std::byte, 120> before;
    std::uint64_t bytes_acked;
    std::array<std::byte, 20> counters;
    std::uint32_t min_rtt_us;
    std::array<std::byte, 16> rates;
    std::uint64_t busy_us;
  } info{};
  static_assert(sizeof(info) == 176);
  socklen_t size = sizeof(info);
  if (::getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) != 0) return {};
  constexpr std::uint64_t kEnoughBytes = 1 << 20, kEnoughMicroseconds = 10'000;
  LinkSpeed speed;
  if (info.min_rtt_us != ~std::uint32_t{0}) speed.round_trip_seconds = info.min_rtt_us * 1e-6;
  if (info.bytes_acked >= kEnoughBytes && info.busy_us >= kEnoughMicroseconds) {
    speed.bytes_per_second =
        1e6 * static_cast<double>(info.bytes_acked) / static_cast<double>(info.busy_us);
  }
  return speed;
}

bool stays_on_this_host(int socket) noexcept {
  boost::asio::ip::tcp::endpoint here, there;
  auto size = static_cast<socklen_t>(here.capacity());
  if (::getsockname(socket, here.data(), &size) != 0) return false;
  size = static_cast<socklen_t>(there.capacity());
  return ::getpeername(socket, there.data(), &size) == 0 && here.address() == there.address();
}

}  // namespace tersum::transport
