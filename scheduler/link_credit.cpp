#include "scheduler/link_credit.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

namespace tersum::scheduler {
namespace {

/// 3 Gbit/s. The full credit holds an urgent slice up for little time on such a link.
constexpr double kFastBytesPerSecond = 3e9 / 8;
/// A slice has two phases, each with an offer, an answer and the bytes: three round trips, and one
/// for ranks that start it one after the other.
constexpr double kRoundTrips = 4;
/// The link must have work while a thread waits for a processor.
constexpr double kLeastSeconds = 0.005;
/// What a round may take with less credit, in times of what it took with all.
constexpr double kTolerance = 1.1;

double seconds(Time time) noexcept {
  return std::chrono::duration<double>(time).count();
}

}  // namespace

void LinkCredit::on_start(Time now) noexcept {
  if (round_.in_flight++ == 0) round_.since = now;
}

void LinkCredit::on_done(Time now, std::size_t bytes, Time working) noexcept {
  if (--round_.in_flight == 0) round_.busy += now - round_.since;
  round_.bytes += static_cast<double>(bytes);
  round_.byte_seconds += static_cast<double>(bytes) * seconds(working);
}

void LinkCredit::end_round(const Link& link) noexcept {
  window_.most_needed = std::max(window_.most_needed, needed(link));
  window_.least_busy = std::min(window_.least_busy, round_.busy);
  if (++window_.rounds == kRounds) decide(std::exchange(window_, {}));
  begin_round();
}

/// Where the credit limits the rate, all of it is elsewhere: so twice that lets it grow.
std::size_t LinkCredit::needed(const Link& link) const noexcept {
  const double busy = seconds(round_.busy);
  if (!link.round_trip || static_cast<double>(link.sent_bytes) >= kFastBytesPerSecond * busy)
    return full_;
  const double rate = round_.bytes / busy;
  const double elsewhere =
      round_.byte_seconds / busy + rate * kRoundTrips * seconds(*link.round_trip);
  const double bytes =
      std::ceil(static_cast<double>(slice_) + std::max(2 * elsewhere, rate * kLeastSeconds));
  return bytes < static_cast<double>(full_) ? static_cast<std::size_t>(bytes) : full_;
}

/// needed() does not see every delay: a proxy hides a peer's distance, for example.
void LinkCredit::decide(const Window& window) noexcept {
  if (credit_ == full_) {
    busy_with_full_ = window.least_busy;
  } else if (seconds(window.least_busy) > kTolerance * seconds(busy_with_full_)) {
    pause_ = next_pause_ = 4 * next_pause_ + 1;
  } else {
    next_pause_ = 0;
  }
  credit_ = pause_ > 0 ? full_ : window.most_needed;
  if (pause_ > 0) --pause_;
}

}  // namespace tersum::scheduler
