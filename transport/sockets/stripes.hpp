// Several connections between two ranks. One carries no more than its window in a round trip: with
// Linux's 4 MiB and 40 ms that is less than 1 Gbit/s, whatever the link could do.
#pragma once

#include <memory>

#include "transport/sockets/socket_transport.hpp"

namespace tersum::transport {

/// One transport of `count` socket transports. A message's key chooses its stripe: messages with
/// equal keys keep their order, the pieces of a tensor travel side by side. A peer gets as many
/// stripes as its path says.
std::unique_ptr<Transport> make_stripes(SocketOptions options, int count);

}  // namespace tersum::transport
