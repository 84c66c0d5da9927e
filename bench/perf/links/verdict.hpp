// Finds the hosts and links that are far worse than the others. It only computes.
#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "perf/links/pairs.hpp"

namespace tersum::perf {

/// What was measured from one rank to a rank of another host.
struct Link {
  int from = 0, to = 0;
  double gbit_per_s = 0;
  double latency_us = 0;  ///< It is half of a round trip.
};

enum class Quantity { Bandwidth, Latency };
enum class Direction { Out, In, Both };

/// A slow host, or a slow link between two hosts that are not slow themselves.
struct Finding {
  Quantity quantity = Quantity::Bandwidth;
  std::size_t host = 0;
  std::optional<std::size_t> peer;        ///< Without one, all links of the host are slow.
  Direction direction = Direction::Both;  ///< As `host` sees it.
  double value = 0, median = 0;           ///< They have the quantity's unit in Link.
  std::vector<int> ranks;                 ///< The ranks of a slow host whose links are all slow.
};

/// The worst link from one host to another.
struct Cell {
  double value = 0;
  bool is_slow = false;
};
/// The first index is the sender's host. The diagonal is unused.
using Matrix = std::vector<std::vector<Cell>>;

struct Verdict {
  Matrix bandwidth, latency;
  std::vector<Finding> findings;
  std::vector<bool> is_suspect;  ///< Says for each link whether a finding rests on it.
};

/// Judges links that cover both directions between every two of at least two hosts.
///
/// One slow host spoils half of all links among four hosts, and most among three. So the hosts are
/// compared first, each by its best link, and then the remaining links with their own median.
Verdict judge_links(const std::vector<Host>& hosts, const std::vector<Link>& links);

/// The rank whose exchanges take longest even with its best partner.
struct SlowestRank {
  int rank = 0;
  bool stands_out = false;  ///< Otherwise noise may explain its distance from the median.
  double median_us = 0;
  std::vector<double> times_us;  ///< Each rank's time with its best partner.
};

/// Judges the time that each of `pairs` has taken. They must cover all `ranks`.
SlowestRank judge_ranks(int ranks, const std::vector<Pair>& pairs,
                        const std::vector<double>& times_us);

}  // namespace tersum::perf
