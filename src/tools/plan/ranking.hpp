// Methods by the time until they are as good as dense training, and the advice that follows.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "src/planner/forecast.hpp"
#include "src/tools/plan/evidence.hpp"
#include "src/tools/plan/trace_file.hpp"

namespace tersum::tools {

/// A compressor, or a plan for sync().
struct Candidate {
  MethodKind kind = MethodKind::Compressor;
  std::string spec;
  /// The user has asked for it.
  bool is_named = false;
  Finding finding = {};
  double step_ms = 0, sent_ratio = 0;
  /// Its time until it is as good as dense training, divided by that of dense training. None
  /// unless it is known to get there.
  std::optional<double> relative_time = {};
};

struct Ranking {
  /// Empty: it is not known.
  std::string optimizer = {};
  /// The soonest first; then, by their verdicts, those that have no time.
  std::vector<Candidate> candidates = {};
  /// The plan for sync() that beats the compressor of `advice`; empty if none does.
  std::string sync = {};
  /// The best compressor, which may be the one that the job has.
  planner::Advice choice = {};
  bool changes_compressor = false;
  /// For each verdict, the fastest method that only its evidence keeps from being advised.
  std::vector<Candidate> rejected = {};
  /// The rank that computes much longer than the others, if there is one.
  std::optional<SlowestRank> slow_rank = {};
  /// The slow rank costs more time than any method would save, so none is advised.
  bool is_straggler_first = false;
};

/// What an advised method has to improve on.
struct Baseline {
  SlowestRank slowest = {};
  /// The index of the job's compressor among the forecasts, or none if it is unknown.
  std::optional<std::size_t> current = 0;
  /// The job's step time, or none if it is that of the first forecast.
  std::optional<double> step_ms = {};
  bool keeps = false;  ///< No other method is to be advised.
  /// The residuals of error feedback are not sharded, so they may not fit beside such a model.
  bool is_sharded = false;
};

/// `candidates` has the compressors of `forecasts` first, in their order, and then plans for sync().
/// A method is advised only if it trains; a named one unless it loses with a known `optimizer`.
/// It must shorten both the step and the training by 5 %, and save more than a slow rank costs.
Ranking rank_methods(std::vector<Candidate> candidates,
                     const std::vector<planner::Forecast>& forecasts, const std::string& optimizer,
                     const Config& config, const Baseline& baseline);

/// "with AdamW"
std::string with_optimizer(const std::string& optimizer);

/// "ends 0.6 % worse than the uncompressed run with AdamW"
std::string outcome_of(const Finding& finding, const std::string& optimizer);

/// The same with its source: "... (a tiny transformer: 3 seeds, 4 ranks, 400 steps)"
std::string describe_evidence(const Finding& finding, const std::string& optimizer);

}  // namespace tersum::tools
