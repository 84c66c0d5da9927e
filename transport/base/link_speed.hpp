// How fast the network to one peer is.
#pragma once

namespace tersum::transport {

/// 0 stands for what is not known.
struct LinkSpeed {
  double round_trip_seconds = 0;  ///< the shortest
  double bytes_per_second = 0;    ///< sent, while there was something to send
};

}  // namespace tersum::transport
