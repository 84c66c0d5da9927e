// Which transport carries a job's messages: one for all ranks, or one for each pair.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "transport/base/transport.hpp"
#include "transport/emulated/link.hpp"

namespace tersum::transport {

struct RouterOptions {
  /// "auto": shared memory inside a host, sockets between hosts; "tcp": sockets everywhere; "shm":
  /// shared memory, inside one host only; "ucx": UCX for everything, with what it finds best.
  std::string transports = "auto";
  /// See SocketOptions and UcxOptions.
  std::string interface = {};
  std::string root_host = "127.0.0.1";
  std::string secret = {};
  std::string job = {};
  std::string host = {};
  bool device_memory = false;  ///< buffers may be there: then UCX carries everything
  bool encrypt = false;        ///< what sockets carry; with "ucx" Error Unsupported
  std::optional<EmulatedLink> emulated =
      {};               ///< this rank's link, if the network is an emulated one
  int connections = 1;  ///< of sockets, to each peer; the same on all ranks
};

/// All ranks of a job must use equal `transports`. Throws as make_socket_transport() and
/// make_ucx_transport().
std::unique_ptr<Transport> make_transport(const RouterOptions& options);

/// What carries messages, as Transport::route() names it; empty: nothing does.
struct Lanes {
  std::string inside_host;
  std::string between_hosts;
};

/// What ranks with these options would use here. Throws as make_transport().
Lanes lanes(const RouterOptions& options);

}  // namespace tersum::transport
