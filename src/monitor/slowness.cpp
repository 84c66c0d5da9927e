#include "src/monitor/slowness.hpp"

#include <algorithm>
#include <cstddef>
#include <functional>
#include <numeric>
#include <span>
#include <utility>

namespace tersum::monitor {
namespace {

/// A late rank is behind in so many periods, and in one of so many newest periods.
constexpr std::size_t kLatePeriods = 3;
/// The share of the time that a rank or a link must cost to be named.
constexpr double kNotableShare = 0.1;
/// A rank that has only just become late is named if it is behind by this share of the newest periods.
constexpr double kGlaringShare = 0.3;
constexpr std::size_t kNewestPeriods = 4;
constexpr double kFarSlower = 3, kNotableRoundTrip = 5e-3;

double sum_of(std::span<const double> seconds) {
  return std::accumulate(seconds.begin(), seconds.end(), 0.0);
}

/// Returns whether the rank with the waits `own` is behind often, and still is.
bool stays_behind(std::span<const double> periods, std::span<const double> own,
                  std::span<const double> other, double share) {
  std::size_t count = 0, newest = 0;
  for (std::size_t i = 0; i < periods.size(); ++i) {
    if (other[i] - own[i] < share * periods[i]) continue;
    ++count;
    newest = i;
  }
  return count >= kLatePeriods && newest + kLatePeriods >= periods.size();
}

/// Returns the rank that is furthest behind in the last `count` periods, if by `share` of their time.
std::optional<LateRank> late_rank(const RecentWaits& recent, std::size_t count, double share,
                                  bool has_slow_link) {
  const auto last = [&](const std::vector<double>& all) { return std::span(all).last(count); };
  std::vector<std::pair<double, int>> by_wait;
  for (const auto& [rank, waits] : recent.waits) by_wait.emplace_back(sum_of(last(waits)), rank);
  std::ranges::sort(by_wait);
  // The median of the other ranks. The ends of a slow link wait longest, so then it is the lower one.
  const std::size_t typical = (by_wait.size() + (has_slow_link ? 0 : 1)) / 2;
  const auto [typical_wait, typical_rank] = by_wait[typical];
  const double seconds = sum_of(last(recent.periods));
  for (const auto& [wait, rank] : by_wait) {
    if (typical_wait - wait < share * seconds) break;
    if (stays_behind(last(recent.periods), last(recent.waits.at(rank)),
                     last(recent.waits.at(typical_rank)), share))
      return LateRank{rank, typical_wait - wait, seconds};
  }
  return std::nullopt;
}

}  // namespace

bool stands_out(const transport::LinkSpeed& link, const transport::LinkSpeed& usual) {
  if (link.bytes_per_second > 0 && kFarSlower * link.bytes_per_second < usual.bytes_per_second)
    return true;
  return link.round_trip_seconds > kFarSlower * usual.round_trip_seconds + kNotableRoundTrip;
}

transport::LinkSpeed usual_speed(const std::vector<transport::LinkSpeed>& links) {
  std::vector<double> rates, round_trips;
  for (const transport::LinkSpeed& link : links) {
    if (link.bytes_per_second > 0) rates.push_back(link.bytes_per_second);
    if (link.bytes_per_second > 0 || link.round_trip_seconds > 0)
      round_trips.push_back(link.round_trip_seconds);
  }
  std::ranges::sort(rates);
  std::ranges::sort(round_trips, std::greater());
  const auto middle = [](const std::vector<double>& all) {
    return all.empty() ? 0 : all[all.size() / 2];
  };
  return {middle(round_trips), middle(rates)};
}

std::optional<Slowness> judge(RecentWaits recent, bool link_stands_out) {
  std::vector<double>& periods = recent.periods;
  std::erase_if(recent.waits, [&](const auto& of) { return of.second.size() != periods.size(); });
  if (periods.size() <= kLatePeriods || recent.waits.size() < 2) return std::nullopt;
  const auto longest = std::ranges::max_element(periods) - periods.begin();
  periods.erase(periods.begin() + longest);
  Slowness found{.seconds = sum_of(periods), .least_wait_seconds = sum_of(periods)};
  for (auto& [rank, waits] : recent.waits) {
    waits.erase(waits.begin() + longest);
    found.least_wait_seconds = std::min(found.least_wait_seconds, sum_of(waits));
  }
  found.has_slow_link =
      link_stands_out && found.least_wait_seconds >= kNotableShare * found.seconds;
  found.late_rank = late_rank(recent, periods.size(), kNotableShare, link_stands_out);
  if (!found.late_rank && periods.size() > kNewestPeriods)
    found.late_rank = late_rank(recent, kNewestPeriods, kGlaringShare, link_stands_out);
  return found;
}

}  // namespace tersum::monitor
