// Measures the links of a job. Noise only ever makes a link look slower, so what looks slow is
// measured again, and its best result counts.
#pragma once

#include <cstddef>
#include <vector>

#include "perf/links/verdict.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {

/// Measures both directions between every two of at least two `hosts`. All ranks call it, and get
/// the same result.
std::vector<Link> measure_links(Communicator& communicator, const std::vector<Host>& hosts);

/// Lets each of at least three ranks exchange `bytes` with two others, on other hosts if there are
/// any. All ranks call it, and get the same result.
///
/// The times of a collective cannot tell which rank is slow, because all ranks wait for that one.
SlowestRank find_slowest_rank(Communicator& communicator, std::vector<Host> hosts,
                              std::size_t bytes);

}  // namespace tersum::perf
