// What a training step takes on average if sync() keeps the models together.
#pragma once

#include <string>
#include <vector>

#include "src/planner/exchange_cost.hpp"
#include "src/planner/traced_gradient.hpp"
#include "tersum/model_sync.hpp"

namespace tersum::tools {

/// Only rounds of all ranks are modelled: no gossip, and no servers.
inline bool can_forecast(const SyncPlan& plan) {
  return plan.graph == SyncGraph::All;
}

/// The specs, with all their parameters, of the compressors whose costs forecast_sync() needs.
std::vector<std::string> compressors_of(const SyncPlan& plan, const Config& config);

/// A round, divided by its steps.
struct SyncForecast {
  double step_ms = 0;
  /// What a rank sends for each byte of the model.
  double sent_ratio = 0;
};

/// After the plan's warm-up, with fragments of equal size. `costs` has "none", and all of
/// compressors_of(), where the plan encodes. `config` has gone through with_slice_sizes(). `on_gpus`
/// says where the model is.
SyncForecast forecast_sync(const SyncPlan& plan, const std::vector<planner::TracedGradient>& model,
                           const std::vector<planner::ExchangeCost>& costs, const Config& config,
                           bool on_gpus);

}  // namespace tersum::tools
