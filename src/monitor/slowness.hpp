// Decides from the ranks' measurements whether a rank is late, or a link slow.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "transport/base/link_speed.hpp"

namespace tersum::monitor {

/// For how long the ranks had a call in flight in the same recent periods, the oldest first.
struct RecentWaits {
  std::vector<double> periods;               ///< their lengths in seconds
  std::map<int, std::vector<double>> waits;  ///< by rank, with the seconds for each period
};

struct LateRank {
  int rank = 0;
  double seconds_behind = 0;  ///< A typical other rank has waited so much longer,
  double seconds = 0;         ///< within so many seconds.
};

/// What holds a job up.
struct Slowness {
  double seconds = 0;             ///< of the periods that were judged
  double least_wait_seconds = 0;  ///< Even the rank that has waited least has waited so long.
  std::optional<LateRank> late_rank = {};
  bool has_slow_link = false;
};

/// Returns whether `link` has a far lower rate or a far longer round trip than the `usual` one.
bool stands_out(const transport::LinkSpeed& link, const transport::LinkSpeed& usual);

/// Returns the medians of what is known of the links, and of two middle values the better one.
transport::LinkSpeed usual_speed(const std::vector<transport::LinkSpeed>& links);

/// A late rank waits less than the others, because they wait for it. A slow link makes all wait
/// alike. The longest period is left out, so that a single pause blames nobody. Returns nothing if
/// there are too few periods or ranks to tell.
std::optional<Slowness> judge(RecentWaits recent, bool link_stands_out);

}  // namespace tersum::monitor
