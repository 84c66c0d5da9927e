// The transport over TCP sockets: for ordinary networks.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "transport/base/hmac.hpp"
#include "transport/base/tcp_settings.hpp"
#include "transport/base/transport.hpp"
#include "transport/sockets/path.hpp"
#include "transport/sockets/rate_limit.hpp"

namespace tersum::transport {

/// What the user has set for all sockets that carry data.
struct SocketSettings {
  PortRange ports = {};
  TcpSettings tcp = {};
  std::shared_ptr<RateLimit> rate_limit = {};  ///< null: none
  bool steering = true;                        ///< see send_queue.hpp
};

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
  SocketSettings settings = {};
  /// By rank. With them, and without an interface, it listens at all addresses of this host. Empty:
  /// all ranks reach each other at the addresses that they have chosen.
  std::vector<Path> paths = {};
  int connections = 1;  ///< Path::connections of all peers, if there are no paths
  int threads = 0;      ///< that move the bytes of flows; 0: progress() does
};

/// Listens on a free port. Throws Error: System (no port, no route to rank 0), InvalidArgument (no
/// such interface; encryption without a secret).
std::unique_ptr<Transport> make_socket_transport(const SocketOptions& options);

/// Two connections between two processes that have proved themselves to each other.
struct SocketPair {
  Descriptor in, out;
  control::Digest in_key{}, out_key{};  ///< for encryption; one side's `in` is the other's `out`
};

/// A transport over `sockets` that is connected already, and has no port. At both ends the other one is
/// peer 1. Throws as make_socket_transport().
std::unique_ptr<Transport> make_socket_transport(const SocketOptions& options, SocketPair sockets,
                                                 Listener& listener);

/// How messages travel with these options, as Transport::route() names it: "tcp/eth0". Throws as
/// make_socket_transport().
std::string socket_lane(const SocketOptions& options);

}  // namespace tersum::transport
