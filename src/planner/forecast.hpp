// What a training step would take, by compressor and schedule, and what to do about it.
#pragma once

#include <string>
#include <vector>

#include "scheduler/schedules.hpp"
#include "scheduler/tuning.hpp"
#include "src/planner/exchange_cost.hpp"
#include "src/planner/traced_gradient.hpp"

namespace tersum::planner {

/// A training step with one compressor.
struct Forecast {
  ExchangeCost cost;
  /// By known_schedules(), in their order.
  std::vector<scheduler::Prediction> schedules = {};
  /// Tersum's own exchange: the forward pass waits for all gradients, or each layer for its own.
  scheduler::Tuned barrier = {}, by_layer = {};
  /// What the two took when they were replayed; 0: they were not.
  double replayed_ms = 0, replayed_by_layer_ms = 0;
  /// No schedule is faster.
  scheduler::Time bound{};
  /// Steps that a training needs with it, for each step of a dense one.
  double relative_steps = 1;
};

/// Forward order, as the simulator has them.
std::vector<scheduler::LayerCost> layers_of(const std::vector<TracedGradient>& gradients);

/// One for each cost. The first must be that of "none": small gradients are not compressed. `config`
/// has the sizes to begin with.
/// `config` has gone through with_slice_sizes().
std::vector<Forecast> forecast(const std::vector<scheduler::LayerCost>& layers,
                               const std::vector<ExchangeCost>& costs, const Config& config);

struct Advice {
  /// One sentence that names the choice and its effect.
  std::string reason = {};
  std::string compressor = {};
  /// What to set, "NAME=value"; none if all is well as it is.
  std::vector<std::string> settings = {};
  double step_ms = 0, dense_ms = 0;
  /// The step time and the settings if each layer waits only for its own gradients.
  double by_layer_ms = 0;
  std::vector<std::string> by_layer_settings = {};
  /// The best sizes of buckets, slices and credit.
  scheduler::SimulationOptions sizes = {};
};

/// A change must shorten a training to this share of its time.
inline constexpr double kWorthIt = 0.95;

/// Takes the first compressor whose training comes within 5 % of the fastest one, so list mild ones
/// first; and "none" unless one saves as much, or it `may_be_dense` not. Of the widths of `lean` it
/// takes the widest that is as fast, in whichever order they come.
Advice advise(const std::vector<Forecast>& forecasts, const Config& config,
              bool may_be_dense = true);

double in_milliseconds(scheduler::Time time);
/// "375", "2.5"
std::string in_ms(double ms);

/// " NAME=value NAME='a|b'": as a shell takes them.
std::string listed(const std::vector<std::string>& settings);

}  // namespace tersum::planner
