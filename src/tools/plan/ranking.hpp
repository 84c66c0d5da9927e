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
  /// The best compressor and its settings. Its text tells of all: sync(), evidence, what loses.
  planner::Advice advice = {};
  /// The rank that computes much longer than the others, if there is one.
  std::optional<SlowestRank> slow_rank = {};
};

/// `candidates` has the compressors of `forecasts` first, in their order, and then plans for sync().
/// A method is advised only if it trains; a named one unless it loses with a known `optimizer`.
/// None is advised while the `slowest` rank costs more time than the best method would save.
Ranking rank_methods(std::vector<Candidate> candidates,
                     const std::vector<planner::Forecast>& forecasts, const std::string& optimizer,
                     const Config& config, const SlowestRank& slowest);

/// "with AdamW"
std::string with_optimizer(const std::string& optimizer);

/// "ends 0.6 % worse than dense with AdamW (a tiny transformer: 3 seeds, 4 ranks, 400 steps)"
std::string describe_evidence(const Finding& finding, const std::string& optimizer);

}  // namespace tersum::tools
