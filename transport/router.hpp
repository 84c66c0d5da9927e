// Which transport carries a job's messages: one for all ranks, or one for each pair.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "transport/base/transport.hpp"
#include "transport/emulated/link.hpp"
#include "transport/paths/neighbours.hpp"
#include "transport/sockets/socket_transport.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace tersum::transport {

struct RouterOptions {
  /// "auto": shared memory inside a host, RDMA or sockets between hosts; "tcp": sockets everywhere; "shm":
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
  int connections = 1;  ///< to each peer, if there are no paths; the same on all ranks
  SocketSettings sockets = {};
  std::vector<Path> paths = {};  ///< see SocketOptions; they also say where RDMA is used
  bool is_alone_on_host = false;  ///< then it needs no shared memory, and makes none
  int threads = 0;                ///< see SocketOptions
  NeighbourPath neighbours = NeighbourPath::SharedMemory;  ///< the same on all ranks of a host
};

/// True if UCX carries everything.
bool all_by_ucx(const RouterOptions& options);

/// Error Unsupported or InvalidArgument if the options do not go together.
void check_options(const RouterOptions& options);

/// Why "auto" does not try RDMA with these options on this host; empty: it does.
std::string why_no_rdma(const RouterOptions& options);

/// True if ranks with these options may use RDMA on this host, under "auto" or because UCX chooses.
bool may_use_rdma(const RouterOptions& options);

/// True if "auto" has taken RDMA for a transport of this process, since the last avoid_rdma().
bool has_used_rdma();
/// From now on "auto" does not try RDMA in this process. Transports that exist keep it.
void avoid_rdma();

/// Of the transport that carries RDMA under "auto".
UcxOptions rdma_options(const RouterOptions& options);

/// All ranks of a job must use equal `transports`. Throws as make_socket_transport() and
/// make_ucx_transport().
std::unique_ptr<Transport> make_transport(const RouterOptions& options);

/// What carries messages, as Transport::route() names it; empty: nothing does.
struct Lanes {
  std::string inside_host;
  std::string between_hosts;
  std::string why;  ///< that one between hosts
};

/// What ranks with these options would use here. Throws as make_transport().
Lanes lanes(const RouterOptions& options);

}  // namespace tersum::transport
