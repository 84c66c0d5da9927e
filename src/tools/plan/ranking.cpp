#include "src/tools/plan/ranking.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <tuple>
#include <utility>

namespace tersum::tools {
namespace {

using planner::kWorthIt;

bool may_advise(const Candidate& candidate, const std::string& optimizer) {
  const Verdict verdict = candidate.finding.verdict;
  if (!candidate.is_named) return verdict == Verdict::Trains;
  return verdict != Verdict::Loses || optimizer.empty();
}

/// Lack of evidence is no advantage: such a method gets the most steps of any of its kind.
double counted_steps(const Candidate& candidate, const std::vector<Candidate>& all) {
  if (candidate.finding.relative_steps) return *candidate.finding.relative_steps;
  double most = 1;
  for (const Candidate& other : all)
    if (other.kind == candidate.kind)
      most = std::max(most, other.finding.relative_steps.value_or(1));
  return most;
}

std::string counted(int count, const std::string& thing) {
  return std::to_string(count) + " " + thing + (count == 1 ? "" : "s");
}

/// The training on which a verdict other than Unknown rests.
const Training& decisive(const Finding& finding) {
  return *std::ranges::find_if(finding.trainings, [&](const Training& one) {
    return finding.verdict != Verdict::FallsShort || !one.steps_to_dense;
  });
}

std::vector<Candidate> rejected_among(const std::vector<Candidate>& candidates, double advised_ms,
                                      const std::string& optimizer) {
  std::vector<Candidate> rejected;
  for (const Verdict verdict : {Verdict::Loses, Verdict::FallsShort, Verdict::Unknown}) {
    const Candidate* fastest = nullptr;
    for (const Candidate& candidate : candidates) {
      if (candidate.finding.verdict == verdict && !may_advise(candidate, optimizer) &&
          candidate.step_ms < (fastest != nullptr ? fastest->step_ms : kWorthIt * advised_ms))
        fastest = &candidate;
    }
    if (fastest != nullptr) rejected.push_back(*fastest);
  }
  return rejected;
}

/// The first plan for sync() that comes within 5 % of the soonest, if that beats `rival` by as much.
const Candidate* best_sync(const std::vector<Candidate>& candidates, const Candidate& rival,
                           const std::string& optimizer) {
  const auto time_of = [&](const Candidate& candidate) {
    return candidate.step_ms * counted_steps(candidate, candidates);
  };
  std::vector<const Candidate*> better;
  double soonest = time_of(rival);
  for (const Candidate& candidate : candidates) {
    if (candidate.kind != MethodKind::Sync || !may_advise(candidate, optimizer) ||
        time_of(candidate) >= kWorthIt * time_of(rival) ||
        candidate.step_ms >= kWorthIt * rival.step_ms)
      continue;
    better.push_back(&candidate);
    soonest = std::min(soonest, time_of(candidate));
  }
  for (const Candidate* candidate : better)
    if (kWorthIt * time_of(*candidate) <= soonest) return candidate;
  return nullptr;
}

/// Whether a rank computes so much longer than the others that it delays a step of `step_ms`.
bool is_slow(const SlowestRank& slowest, double step_ms) {
  constexpr double kMuchLonger = 1.2;
  return slowest.compute_ms > kMuchLonger * slowest.usual_ms &&
         slowest.compute_ms - slowest.usual_ms >= (1 - kWorthIt) * step_ms;
}

/// Returns the forecasts that may be advised in place of the `present` method.
std::vector<planner::Forecast> improvements(const std::vector<Candidate>& candidates,
                                            const std::vector<planner::Forecast>& forecasts,
                                            const Candidate& present, bool is_sharded,
                                            const std::string& optimizer) {
  const double present_time = present.step_ms * counted_steps(present, candidates);
  std::vector<planner::Forecast> better;
  for (std::size_t i = 0; i < forecasts.size(); ++i) {
    const Candidate& candidate = candidates[i];
    if (is_sharded && !candidate.is_named &&
        identity_of(candidate.kind, candidate.spec).contains("+ef"))
      continue;
    const double steps = counted_steps(candidate, candidates);
    if (may_advise(candidate, optimizer) && candidate.step_ms < kWorthIt * present.step_ms &&
        candidate.step_ms * steps < kWorthIt * present_time)
      better.emplace_back(forecasts[i]).relative_steps = steps;
  }
  return better;
}

}  // namespace

std::string outcome_of(const Finding& finding, const std::string& optimizer) {
  if (finding.verdict == Verdict::Unknown) {
    const bool lacks_dense = !optimizer.empty() && !finding.trainings.empty();
    return lacks_dense ? "has no uncompressed run " + with_optimizer(optimizer) + " to compare with"
                       : "has no evidence " + with_optimizer(optimizer);
  }
  const Training& training = decisive(finding);
  const std::string with = " " + with_optimizer(training.optimizer);
  if (std::isinf(training.loses_percent)) return "diverges" + with;
  return fmt::format("ends {:.1f} % {} than the uncompressed run{}",
                     std::abs(training.loses_percent),
                     training.loses_percent < 0 ? "better" : "worse", with) +
         (finding.verdict == Verdict::FallsShort ? " and misses its target" : "");
}

std::string with_optimizer(const std::string& optimizer) {
  constexpr std::pair<std::string_view, const char*> kTitles[] = {{"", "both SGD and AdamW"},
                                                                  {"sgd", "SGD"},
                                                                  {"adamw", "AdamW"},
                                                                  {"muon", "Muon"},
                                                                  {"other", "your optimizer"}};
  for (const auto& [name, title] : kTitles)
    if (name == optimizer) return std::string("with ") + title;
  return "with " + optimizer;
}

std::string describe_evidence(const Finding& finding, const std::string& optimizer) {
  const std::vector<Training>& trainings = finding.trainings;
  if (finding.verdict == Verdict::Unknown) return outcome_of(finding, optimizer);
  if (trainings.empty()) return "";
  const Training& worst = decisive(finding);
  return outcome_of(finding, optimizer) + " (" + worst.task + ": " + counted(worst.seeds, "seed") +
         ", " + counted(worst.ranks, "rank") + ", " + counted(worst.steps, "step") +
         (trainings.size() > 1 ? "; the worst of " + std::to_string(trainings.size()) + " results)"
                               : ")");
}

Ranking rank_methods(std::vector<Candidate> candidates,
                     const std::vector<planner::Forecast>& forecasts, const std::string& optimizer,
                     const Config& config, const Baseline& baseline) {
  for (std::size_t i = 0; i < forecasts.size(); ++i) {
    Candidate& candidate = candidates.at(i);
    candidate.step_ms = planner::in_milliseconds(forecasts[i].barrier.prediction.iteration);
    candidate.sent_ratio = forecasts[i].cost.sent_ratio;
  }
  const double dense_ms = candidates.front().step_ms;
  const std::size_t current = baseline.current.value_or(0);
  Candidate present = candidates.at(current);
  present.step_ms = baseline.step_ms.value_or(present.step_ms);

  Ranking ranking{.optimizer = optimizer, .choice = planner::advise({forecasts[current]}, config)};
  const Candidate* best = &present;
  std::optional<planner::Advice> better;
  if (!baseline.keeps) {
    if (const auto allowed =
            improvements(candidates, forecasts, present, baseline.is_sharded, optimizer);
        !allowed.empty()) {
      better = planner::advise(allowed, config);
      best = &*std::ranges::find(candidates, better->compressor, &Candidate::spec);
    }
    if (const Candidate* sync = best_sync(candidates, *best, optimizer)) best = sync;
  }
  if (const SlowestRank& slowest = baseline.slowest; is_slow(slowest, present.step_ms)) {
    const double behind_ms = slowest.compute_ms - slowest.usual_ms;
    ranking.slow_rank = slowest;
    ranking.is_straggler_first = present.step_ms - best->step_ms <= behind_ms;
    // Ranks that are slow in turn are no error that the user could fix first.
    if (slowest.rank < 0 && best != &present) ranking.is_straggler_first = false;
  }
  if (!baseline.keeps && !ranking.is_straggler_first) {
    ranking.changes_compressor = better.has_value();
    ranking.choice = better.value_or(ranking.choice);
    if (best->kind == MethodKind::Sync) ranking.sync = best->spec;
    ranking.rejected = rejected_among(candidates, best->step_ms, optimizer);
  }
  ranking.choice.dense_ms = dense_ms;

  for (Candidate& candidate : candidates) {
    if (candidate.finding.verdict != Verdict::Trains) continue;
    const double relative_step = dense_ms > 0 ? candidate.step_ms / dense_ms : 1;
    candidate.relative_time = relative_step * *candidate.finding.relative_steps;
  }
  std::ranges::stable_sort(candidates, {}, [](const Candidate& one) {
    return std::tuple(one.finding.verdict, one.relative_time, one.step_ms);
  });
  ranking.candidates = std::move(candidates);
  return ranking;
}

}  // namespace tersum::tools
