#include "transport/sockets/flow_balance.hpp"

#include <algorithm>
#include <array>
#include <utility>

#include "transport/sockets/wire.hpp"

namespace tersum::transport {
namespace balance {
namespace {

/// The link must have work while threads at both ends wait for a CPU. On a fast link urgent
/// messages would wait too long behind that, so it is limited in bytes, too.
constexpr double kSlackSeconds = 0.04, kMostSlackBytes = 32 << 20;
/// A horizon is this time and two round trips. Rates are remembered for kMemory horizons.
constexpr double kShortestHorizon = 0.02;
constexpr double kMemory = 4;
/// A flow is remembered for longer, because a limited one is fast for a moment after a rest.
constexpr double kMemoryOfAFlow = 16;
/// The rate that operators see is that of two such intervals.
constexpr std::chrono::seconds kRecentInterval{2};
/// What is left of the link's rate after each sample that is lower.
constexpr double kRateDecay = 0.8;
/// What is assumed of each flow at first. A few pieces outweigh it.
constexpr double kFirstBytes = 32 << 10, kFirstSeconds = 1e-3;

/// A slow flow gets pieces of this size at least, so that it can show when it has recovered.
constexpr std::size_t kProbeBytes = 4 << 10;
/// Each piece costs two system calls and an acknowledgement, so the others get larger ones.
constexpr std::size_t kSmallestUsual = 32 << 10, kEfficientBytes = 512 << 10;
constexpr double kShortestPieceSeconds = 2e-3;
constexpr std::size_t kFewestPiecesInFlight = 8;
constexpr std::size_t kSmallestWindow = 128 << 10;
constexpr std::size_t kFewestFlows = 3, kBytesOfAFlow = 256 << 10;
/// What a slow link has in flight to all peers together, and the smallest of its pieces.
constexpr double kSparingSeconds = 0.01;
constexpr std::size_t kSmallestSparing = 8 << 10;
/// A flow is slow below this share of the median rate. Its pieces are then smaller, but above its
/// share, so that they grow again if only their size has held it back.
constexpr double kSlow = 0.5, kGrowth = 1.25;

double seconds(FlowBalance::Clock::duration time) noexcept {
  return std::chrono::duration<double>(time).count();
}

}  // namespace
}  // namespace balance

FlowBalance::FlowBalance(std::size_t flows, std::size_t least_window, bool may_use_one)
    : flows_(flows, {{}, {balance::kFirstBytes, balance::kFirstSeconds}}),
      least_window_(least_window),
      may_use_one_(may_use_one),
      late_{0, balance::kShortestHorizon} {}

void FlowBalance::Sums::add(double more, double elapsed, double memory) noexcept {
  const double kept = memory / (memory + elapsed);
  bytes = bytes * kept + more;
  seconds = seconds * kept + elapsed;
}

void FlowBalance::Backlog::add(std::size_t more, Clock::time_point now) noexcept {
  if (bytes == 0) since = now;
  bytes += more;
}

double FlowBalance::Backlog::remove(std::size_t fewer, Clock::time_point now) noexcept {
  bytes -= fewer;
  return balance::seconds(now - std::exchange(since, now));
}

/// It falls while the flow keeps its receiver waiting.
double FlowBalance::rate_of(const FlowState& flow, Clock::time_point now) noexcept {
  const double waited = flow.backlog.bytes > 0 ? balance::seconds(now - flow.backlog.since) : 0;
  return flow.carried.bytes / (flow.carried.seconds + waited);
}

/// The kernel keeps a single flow from overflowing its own host's queue. But where senders meet at a
/// receiver's slow link, only their windows protect the switch's queue.
bool FlowBalance::spares_queue() const noexcept {
  return choice_.is_one() && has_shared_;
}

double FlowBalance::horizon() const noexcept {
  return balance::kShortestHorizon + 2 * shortest_delay_.value_or(0);
}

std::size_t FlowBalance::window() const noexcept {
  // By Little's law so many have arrived while their acknowledgements are still on the way.
  return bytes_ahead() + static_cast<std::size_t>(late_.bytes / late_.seconds);
}

/// How many may be on their way to the peer.
std::size_t FlowBalance::bytes_ahead() const noexcept {
  if (spares_queue()) {
    const auto bytes = static_cast<std::size_t>(choice_.rate() * balance::kSparingSeconds);
    return std::max(bytes / peers_, balance::kSmallestSparing);
  }
  const std::size_t least = std::max(least_window_ / peers_, balance::kSmallestWindow);
  const double slack = std::min(link_rate_ * balance::kSlackSeconds, balance::kMostSlackBytes);
  const double ahead =
      slack / static_cast<double>(peers_) + 2 * link_rate_ * shortest_delay_.value_or(0);
  return std::max(least, static_cast<std::size_t>(ahead));
}

/// TCP does badly with many flows that each have a few packets in one queue: it takes their delays
/// for losses. So on a slow link several peers together use as many flows as one would.
std::size_t FlowBalance::flows_in_use() const noexcept {
  if (choice_.is_one()) return 1;
  const std::size_t share = (flows_.size() + peers_ - 1) / peers_;
  return std::min(flows_.size(),
                  std::max({share, bytes_ahead() / balance::kBytesOfAFlow, balance::kFewestFlows}));
}

/// As large as possible while all flows still get one.
std::size_t FlowBalance::usual_piece(std::size_t waiting) const noexcept {
  const auto brief = static_cast<std::size_t>(link_rate_ * balance::kShortestPieceSeconds);
  if (spares_queue()) return std::max(brief, balance::kSmallestSparing);
  const std::size_t least = std::clamp(brief, balance::kSmallestUsual, balance::kEfficientBytes);
  const std::size_t pieces = std::max(flows_in_use(), balance::kFewestPiecesInFlight);
  return std::clamp(std::min(waiting + backlog_.bytes, bytes_ahead()) / pieces, least,
                    balance::kEfficientBytes);
}

std::optional<FlowBalance::Cut> FlowBalance::next(std::size_t rest, std::size_t waiting,
                                                  Clock::time_point now) const {
  if (backlog_.bytes >= window()) return std::nullopt;
  const std::size_t count = flows_in_use();
  std::array<double, kMostFlows> rates{};
  for (std::size_t i = 0; i < count; ++i) rates[i] = rate_of(flows_[i], now);
  // A rested flow may pass a burst at any rate. So none counts as faster than the median.
  auto sorted = rates;
  std::nth_element(sorted.data(), sorted.data() + count / 2, sorted.data() + count);
  const auto delay_of = [&](std::size_t i) {
    return static_cast<double>(flows_[i].backlog.bytes + balance::kProbeBytes) /
           std::min(rates[i], sorted[count / 2]);
  };
  std::size_t best = 0;
  for (std::size_t i = 1; i < count; ++i) {
    if (delay_of(i) < delay_of(best)) best = i;
  }
  std::size_t bytes = usual_piece(waiting);
  if (const double share = rates[best] / sorted[count / 2]; share < balance::kSlow) {
    const double smaller = balance::kGrowth * share * static_cast<double>(bytes);
    bytes = std::max(static_cast<std::size_t>(smaller), balance::kProbeBytes);
  }
  return Cut{best, rest / std::max<std::size_t>((rest + bytes / 2) / bytes, 1)};  // equal ones
}

void FlowBalance::on_sent(const Cut& piece, Clock::time_point now) noexcept {
  flows_[piece.flow].backlog.add(piece.bytes, now);
  backlog_.add(piece.bytes, now);
}

void FlowBalance::on_arrived(const Cut& piece, Clock::time_point sent, double peer_seconds,
                             Clock::time_point now) noexcept {
  const auto bytes = static_cast<double>(piece.bytes);
  const double delay = balance::seconds(now - sent);
  shortest_delay_ = std::min(shortest_delay_.value_or(delay), delay);
  const double memory = balance::kMemory * horizon();
  const auto busy_flows = static_cast<std::size_t>(
      std::ranges::count_if(flows_, [](const FlowState& one) { return one.backlog.bytes > 0; }));
  FlowState& flow = flows_[piece.flow];
  const double waited = flow.backlog.remove(piece.bytes, now);
  flow.carried.add(bytes, waited, balance::kMemoryOfAFlow * horizon());
  const double busy = backlog_.remove(piece.bytes, now);
  if (may_use_one_)
    choice_.count(piece.bytes, busy / static_cast<double>(peers_),
                  busy_flows >= FlowChoice::kTellingFlows);

  // The piece has arrived between its sending and now. That keeps the offset right as clocks drift.
  const double latest = balance::seconds(now.time_since_epoch()) - peer_seconds;
  clock_offset_ = std::clamp(clock_offset_.value_or(latest), latest - delay, latest);
  late_.add(bytes * (latest - *clock_offset_), busy, memory);

  if (now - newer_since_ >= balance::kRecentInterval) {
    older_ = std::exchange(newer_, {});
    newer_since_ = now;
  }
  for (Sums* sums : {&sample_, &total_, &newer_})
    *sums = {sums->bytes + bytes, sums->seconds + busy};
  if (sample_.seconds < 2 * horizon()) return;
  link_rate_ = std::max(link_rate_ * balance::kRateDecay, sample_.bytes / sample_.seconds);
  sample_ = {};
}

double FlowBalance::bytes_per_second() const noexcept {
  constexpr double kEnoughBytes = 1 << 20, kEnoughSeconds = 0.01;
  const bool is_known = total_.bytes >= kEnoughBytes && total_.seconds >= kEnoughSeconds;
  const double seconds = older_.seconds + newer_.seconds;
  return is_known && seconds > 0 ? (older_.bytes + newer_.bytes) / seconds : 0;
}

}  // namespace tersum::transport
