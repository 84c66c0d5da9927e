// From what hosts have found out to the ways that they take. All ranks come to the same result.
#pragma once

#include <cstddef>
#include <optional>

#include "transport/paths/offer.hpp"
#include "transport/sockets/path.hpp"

namespace tersum::transport {

/// From this round trip on, one connection may be too few for a link of 10 Gbit/s.
inline constexpr double kFarSeconds = 2e-3;
inline constexpr int kMostConnections = 16;

struct HostPath {
  Path::Kind kind = Path::Kind::Direct;
  std::size_t relay = 0;  ///< the host, if Kind::Relayed
  bool is_rdma = false;
  double round_trip_seconds = 0;  ///< of its longest TCP connection
};

/// As host `from` sees it; none if the two cannot talk. The relay is the first host that both
/// reach.
std::optional<HostPath> path_between(const Findings& findings, std::size_t from, std::size_t to);

/// How many connections fill a link that holds so many bytes in a round trip. With Linux's usual
/// buffers one connection keeps about 2 MB in flight.
int connections_for(double bytes_in_flight);

/// How many connections a pair of ranks needs where the network limits each of them, as clouds do.
/// A host's ranks talk to their counterparts on all other hosts at once, and all these pairs share
/// its link. So large jobs need one for each pair.
int connections_to_fill_link(std::size_t hosts, std::size_t ranks_on_host);

}  // namespace tersum::transport
