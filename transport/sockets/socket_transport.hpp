// The transport over TCP sockets: for ordinary networks.
#pragma once

#include <memory>
#include <string>

#include "transport/base/transport.hpp"

namespace tersum::transport {

struct SocketOptions {
  /// Network interface to listen on and to connect from. Empty: the one by which this host reaches
  /// rank 0.
  std::string interface = {};
  /// Rank 0's host: name, IPv4 or IPv6 address. A loopback address means that the job is on one
  /// host, and then nobody else can connect. Empty: not known, the default route decides.
  std::string root_host = "127.0.0.1";
  std::string secret = {};  ///< the job's; who connects has to know it
  std::string job = {};     ///< stands in for an empty secret, against mix-ups
  bool encrypt = false;     ///< connections; needs a secret
  bool is_stripe = false;   ///< a peer's good-bye may come by another transport (stripes.hpp)
};

/// Listens on a free port. Throws Error: System (no port, no route to rank 0), InvalidArgument (no
/// such interface; encryption without a secret).
std::unique_ptr<Transport> make_socket_transport(const SocketOptions& options);

/// How messages travel with these options, as Transport::route() names it: "tcp/eth0". Throws as
/// make_socket_transport().
std::string socket_lane(const SocketOptions& options);

}  // namespace tersum::transport
