#include "src/tools/plan/ranking.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <tuple>
#include <utility>

namespace tersum::tools {
namespace {

using planner::in_ms;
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

std::string outcome_of(const Finding& finding, const std::string& optimizer) {
  if (finding.verdict == Verdict::Unknown) {
    const bool lacks_dense = !optimizer.empty() && !finding.trainings.empty();
    return lacks_dense ? "has no dense training " + with_optimizer(optimizer) + " to compare with"
                       : "has no evidence " + with_optimizer(optimizer);
  }
  const Training& training = decisive(finding);
  const std::string with = " " + with_optimizer(training.optimizer);
  if (std::isinf(training.loses_percent)) return "diverges" + with;
  return fmt::format("ends {:.1f} % {} than dense{}", std::abs(training.loses_percent),
                     training.loses_percent < 0 ? "better" : "worse", with) +
         (finding.verdict == Verdict::FallsShort ? " and misses its target" : "");
}

/// What is known of a method that is advised.
std::string evidence_sentence(const Candidate& chosen, const std::string& optimizer) {
  if (chosen.spec == "none") return "";
  const std::string evidence = describe_evidence(chosen.finding, optimizer);
  if (chosen.finding.verdict == Verdict::Trains) return " Evidence: it " + evidence + ".";
  return " Caution: it is advised only because you named it, and " + evidence + ".";
}

/// Of the methods that would have been advised for their speed alone, the fastest of each verdict.
std::string passed_over(const std::vector<Candidate>& candidates, double advised_ms,
                        const std::string& optimizer) {
  std::string text;
  for (const Verdict verdict : {Verdict::Loses, Verdict::FallsShort, Verdict::Unknown}) {
    const Candidate* fastest = nullptr;
    for (const Candidate& candidate : candidates) {
      if (candidate.finding.verdict == verdict && !may_advise(candidate, optimizer) &&
          candidate.step_ms < (fastest != nullptr ? fastest->step_ms : kWorthIt * advised_ms))
        fastest = &candidate;
    }
    if (fastest == nullptr) continue;
    text += (text.empty() ? " Not advised: " : "; ") + fastest->spec + " (" +
            in_ms(fastest->step_ms) + " ms) " + outcome_of(fastest->finding, optimizer);
  }
  if (text.empty()) return text;
  return text + (optimizer.empty() ? ". Give --optimizer for advice that fits yours." : ".");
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
        time_of(candidate) >= kWorthIt * time_of(rival))
      continue;
    better.push_back(&candidate);
    soonest = std::min(soonest, time_of(candidate));
  }
  for (const Candidate* candidate : better)
    if (kWorthIt * time_of(*candidate) <= soonest) return candidate;
  return nullptr;
}

/// Sets the ranking's slow rank if there is one, and puts it first in the advice. `best` is the
/// method that is advised so far.
void respect_slowest(Ranking& ranking, const SlowestRank& slowest, const Candidate& best,
                     const planner::Forecast& dense, const Config& config) {
  constexpr double kMuchLonger = 1.2;
  planner::Advice& advice = ranking.advice;
  const double behind_ms = slowest.compute_ms - slowest.usual_ms;
  if (slowest.compute_ms <= kMuchLonger * slowest.usual_ms ||
      behind_ms < (1 - kWorthIt) * advice.dense_ms)
    return;
  ranking.slow_rank = slowest;
  const std::string rank = "rank " + std::to_string(slowest.rank);
  const std::string finding = rank + " computes for " + in_ms(slowest.compute_ms) +
                              " ms in a step, and the median rank for " + in_ms(slowest.usual_ms) +
                              " ms.";
  const double saved_ms = advice.dense_ms - best.step_ms;
  if (saved_ms > behind_ms) {
    advice.text += " These times include a slow rank: " + finding;
    return;
  }
  advice = planner::advise({dense}, config);
  ranking.sync.clear();
  advice.reason = "dense: " + finding;
  advice.text = advice.reason + " Find out why " + rank +
                " is slow, and then plan again: all ranks wait for it, so a step takes " +
                in_ms(advice.dense_ms) +
                " ms, and a lossy method would gain less than that rank costs.";
  if (!advice.settings.empty()) advice.text += " Set" + planner::listed(advice.settings) + ".";
}

}  // namespace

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
                     const Config& config, const SlowestRank& slowest) {
  std::vector<planner::Forecast> allowed;
  for (std::size_t i = 0; i < forecasts.size(); ++i) {
    Candidate& candidate = candidates.at(i);
    candidate.step_ms = planner::in_milliseconds(forecasts[i].barrier.prediction.iteration);
    candidate.sent_ratio = forecasts[i].cost.sent_ratio;
    if (may_advise(candidate, optimizer))
      allowed.emplace_back(forecasts[i]).relative_steps = counted_steps(candidate, candidates);
  }
  Ranking ranking{.optimizer = optimizer, .advice = planner::advise(allowed, config)};
  planner::Advice& advice = ranking.advice;
  const Candidate& compressor = *std::ranges::find(candidates, advice.compressor, &Candidate::spec);
  if (allowed.size() == 1 && forecasts.size() > 1)
    advice.text.replace(0, advice.reason.size(),
                        "dense: none of these compressors is known to train " +
                            with_optimizer(optimizer) + ", and a step takes " +
                            in_ms(advice.dense_ms) + " ms.");
  advice.text += evidence_sentence(compressor, optimizer);
  const Candidate* sync = best_sync(candidates, compressor, optimizer);
  if (sync != nullptr) {
    ranking.sync = sync->spec;
    advice.text = sync->spec + ": a step takes " + in_ms(sync->step_ms) + " ms in place of " +
                  in_ms(advice.dense_ms) + ". Call tersum.torch.sync(model, optimizer, \"" +
                  sync->spec + "\")." + evidence_sentence(*sync, optimizer) + " Without sync(), " +
                  advice.text;
  }
  const Candidate& best = sync != nullptr ? *sync : compressor;
  advice.text += passed_over(candidates, best.step_ms, optimizer);
  respect_slowest(ranking, slowest, best, forecasts.front(), config);

  for (Candidate& candidate : candidates) {
    if (candidate.finding.verdict != Verdict::Trains) continue;
    const double relative_step = advice.dense_ms > 0 ? candidate.step_ms / advice.dense_ms : 1;
    candidate.relative_time = relative_step * *candidate.finding.relative_steps;
  }
  std::ranges::stable_sort(candidates, {}, [](const Candidate& one) {
    return std::tuple(one.finding.verdict, one.relative_time, one.step_ms);
  });
  ranking.candidates = std::move(candidates);
  return ranking;
}

}  // namespace tersum::tools
