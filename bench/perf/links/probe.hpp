// Times messages between two ranks, of which one asks and the other answers.
#pragma once

#include <cstddef>
#include <functional>
#include <vector>

#include "tersum/communicator.hpp"

namespace tersum::perf {

inline constexpr std::size_t kLargestProbeBytes = std::size_t{32} << 20;

/// Sends so many bytes, and returns the seconds until their receiver's answer is back.
using RoundTrip = std::function<double(std::size_t bytes)>;

/// Returns the seconds of the shortest of several round trips without data.
double shortest_round_trip(const RoundTrip& trip);

/// Returns the best rate of a few messages in bytes a second. It finds a size for them that fits
/// the link, whose round trip without data takes `empty_seconds`.
double best_rate(const RoundTrip& trip, double empty_seconds);

/// One rank's end of such measurements. Only the rank that asks reads a clock.
class Probe {
 public:
  /// No message may be larger than `most_bytes`.
  Probe(Communicator& communicator, std::size_t most_bytes)
      : communicator_(communicator), buffer_(most_bytes) {}

  /// Calls `measure` with the round trips to `peer`, which must call answer().
  void ask(int peer, const std::function<void(const RoundTrip&)>& measure);
  /// Returns when ask() ends at `peer`.
  void answer(int peer);

 private:
  Communicator& communicator_;
  std::vector<std::byte> buffer_;
};

}  // namespace tersum::perf
