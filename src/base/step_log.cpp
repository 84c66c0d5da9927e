#include "src/base/step_log.hpp"

#include <algorithm>
#include <functional>
#include <ranges>

namespace tersum {
namespace {

/// The shares of the step time from which stragglers, or the network, are the bottleneck.
constexpr double kStragglerShare = 0.2, kNetworkShare = 0.3;
/// A rank is named if it causes this share of the stragglers' time.
constexpr double kMainCauseShare = 0.7;
constexpr std::size_t kMinStepsToOmitOne = 4;

struct Spread {
  int rank;  ///< the rank with the maximum
  double maximum;
  double typical;  ///< the mean of all other ranks

  double excess() const noexcept { return maximum - typical; }
};

template <class Value>
Spread spread_of(std::span<const StepTimes> ranks, Value value) {
  const StepTimes& top = *std::ranges::max_element(ranks, {}, value);
  const double maximum = std::invoke(value, top);
  if (ranks.size() == 1) return {top.rank, maximum, maximum};
  double sum = -maximum;
  for (const StepTimes& times : ranks) sum += std::invoke(value, times);
  return {top.rank, maximum, std::min(maximum, sum / static_cast<double>(ranks.size() - 1))};
}

void add_share(StepTraffic& sum, const StepTraffic& step, double share) {
  sum.micro_batches += share * step.micro_batches;
  sum.sent_micro_batches += share * step.sent_micro_batches;
  sum.sent_bytes += share * step.sent_bytes;
  sum.dense_bytes += share * step.dense_bytes;
  sum.weight_bytes += share * step.weight_bytes;
  sum.dense_weight_bytes += share * step.dense_weight_bytes;
}

}  // namespace

std::string_view to_string(Bottleneck bottleneck) noexcept {
  if (bottleneck == Bottleneck::Straggler) return "straggler";
  return bottleneck == Bottleneck::Network ? "network-bound" : "compute-bound";
}

StepBreakdown breakdown_of(std::span<const StepTimes> ranks) {
  if (ranks.empty()) return {};
  const Spread busy =
      spread_of(ranks, [](const StepTimes& times) { return times.seconds - times.waited_seconds; });
  const double exposed =
      std::ranges::min(ranks | std::views::transform(&StepTimes::waited_seconds));
  // Ranks may wait for a slow data loader in a collective that Tersum does not see, such as DDP's
  // broadcast of buffers. All then seem equally busy, but their input times still differ. If that
  // collective precedes the forward pass, as the Trainer's count of tokens does, only the times
  // inside the data loader differ.
  const Spread cause = std::ranges::max({busy, spread_of(ranks, &StepTimes::input_seconds),
                                         spread_of(ranks, &StepTimes::loader_seconds)},
                                        {}, &Spread::excess);
  const double stragglers = std::min(cause.excess(), busy.maximum);
  return {busy.maximum - stragglers, exposed, stragglers, stragglers > 0 ? cause.rank : -1};
}

StepBreakdown mean_of(std::span<const StepBreakdown> steps) {
  const auto omitted = steps.size() < kMinStepsToOmitOne
                           ? steps.end()
                           : std::ranges::max_element(steps, {}, &StepBreakdown::seconds);
  const auto count = static_cast<double>(steps.size() - (omitted == steps.end() ? 0 : 1));
  StepBreakdown mean;
  std::map<int, double> caused;  // by rank
  for (auto step = steps.begin(); step != steps.end(); ++step) {
    if (step == omitted) continue;
    mean.compute_seconds += step->compute_seconds / count;
    mean.exposed_seconds += step->exposed_seconds / count;
    mean.straggler_seconds += step->straggler_seconds / count;
    caused[step->slowest_rank] += step->straggler_seconds / count;
  }
  for (const auto& [rank, seconds] : caused)
    if (seconds > kMainCauseShare * mean.straggler_seconds) mean.slowest_rank = rank;
  return mean;
}

Bottleneck bottleneck_of(const StepBreakdown& step) noexcept {
  const bool has_stragglers = step.straggler_seconds > kStragglerShare * step.seconds();
  if (has_stragglers && step.straggler_seconds > step.exposed_seconds) return Bottleneck::Straggler;
  const bool is_exposed = step.exposed_seconds > kNetworkShare * step.seconds();
  return has_stragglers || is_exposed ? Bottleneck::Network : Bottleneck::Compute;
}

StepLog& StepLog::of_process() {
  static auto* const log = new StepLog;  // Engines read it while the process exits.
  return *log;
}

std::uint64_t StepLog::add_own(const RankStep& step) {
  const std::lock_guard lock(mutex_);
  const std::uint64_t number = newest_ + 1;
  Entry& entry = entries_[number];
  entry.own = entry.by_rank[step.times.rank] = step;
  if (number > kCapacity) entries_.erase(number - kCapacity);
  newest_ = number;
  return number;
}

std::map<std::uint64_t, RankStep> StepLog::own_after(std::uint64_t number) const {
  const std::lock_guard lock(mutex_);
  std::map<std::uint64_t, RankStep> steps;
  for (auto entry = entries_.upper_bound(number); entry != entries_.end(); ++entry)
    if (const auto& own = entry->second.own) steps.emplace(entry->first, *own);
  return steps;
}

void StepLog::add_peer(std::uint64_t number, const RankStep& step) {
  const std::lock_guard lock(mutex_);
  if (number + kCapacity > newest_ && number <= newest_ + kCapacity)
    entries_[number].by_rank.emplace(step.times.rank, step);
}

std::optional<StepSummary> StepLog::summary(std::size_t count) const {
  const std::lock_guard lock(mutex_);
  const std::uint64_t first = newest_ > kWarmUpSteps ? kWarmUpSteps + 1 : newest_.load();
  const auto candidates =
      std::ranges::subrange(entries_.lower_bound(first), entries_.upper_bound(newest_)) |
      std::views::values | std::views::reverse;
  std::size_t ranks = 0;
  for (const Entry& entry : candidates) ranks = std::max(ranks, entry.by_rank.size());
  std::vector<const Entry*> complete;
  for (const Entry& entry : candidates)
    if (entry.own && entry.by_rank.size() == ranks && complete.size() < count)
      complete.push_back(&entry);
  if (complete.empty()) return std::nullopt;

  StepSummary summary;
  summary.steps = complete.size();
  const double share = 1 / static_cast<double>(summary.steps);
  std::vector<StepBreakdown> breakdowns;
  for (const Entry* entry : complete) {
    std::vector<StepTimes> times;
    for (const RankStep& step : entry->by_rank | std::views::values) {
      times.push_back(step.times);
      add_share(summary.traffic, step.traffic, share / static_cast<double>(ranks));
    }
    breakdowns.push_back(breakdown_of(times));
    summary.waited_seconds += share * entry->own.value_or(RankStep()).times.waited_seconds;
  }
  summary.breakdown = mean_of(breakdowns);
  return summary;
}

}  // namespace tersum
