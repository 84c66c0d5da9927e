#include "src/planner/forecast.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <span>

#include "src/planner/widths.hpp"
#include "tersum/compressor.hpp"

namespace tersum::planner {
namespace {

using scheduler::Gating;
using scheduler::LayerCost;
using scheduler::Time;

/// 4194304 is 4M.
std::string in_bytes(std::size_t bytes) {
  if (bytes % (1u << 20) == 0) return std::to_string(bytes >> 20) + "M";
  return bytes % 1024 == 0 ? std::to_string(bytes >> 10) + "K" : std::to_string(bytes);
}

/// What has to change in `config`.
std::vector<std::string> settings_for(const std::string& compressor,
                                      const scheduler::SimulationOptions& options,
                                      const Config& config) {
  std::vector<std::string> settings;
  if (make_compressor(compressor)->spec() != make_compressor(config.compressor)->spec())
    settings.push_back("TERSUM_COMPRESSOR=" + compressor);
  const auto add = [&](const char* name, std::size_t now, std::size_t wanted) {
    if (now != wanted) settings.push_back(std::string(name) + "=" + in_bytes(wanted));
  };
  add("TERSUM_BUCKET_BYTES", config.bucket_bytes, options.plan.bucket_bytes);
  add("TERSUM_SLICE_BYTES", config.slice_bytes, options.plan.slice_bytes);
  // The usual credit follows the slices.
  const bool same_slices = config.slice_bytes == options.plan.slice_bytes;
  add("TERSUM_CREDIT_BYTES", same_slices ? config.credit_bytes : 0, options.scheduler.credit_bytes);
  return settings;
}

}  // namespace

std::string listed(const std::vector<std::string>& settings) {
  const auto is_plain = [](unsigned char c) {
    return std::isalnum(c) != 0 ||
           std::string_view("_=:,.+-").find(static_cast<char>(c)) != std::string_view::npos;
  };
  std::string text;
  for (const std::string& setting : settings) {
    if (std::ranges::all_of(setting, is_plain)) {
      text += " " + setting;
      continue;
    }
    const std::size_t value = setting.find('=') + 1;
    text += " " + setting.substr(0, value) + "'";
    for (const char c : setting.substr(value)) text += c == '\'' ? "'\\''" : std::string(1, c);
    text += "'";
  }
  return text;
}

std::string in_ms(double ms) {
  return fmt::format("{:.{}f}", ms, ms < 10 ? 1 : 0);
}

double in_milliseconds(Time time) {
  return std::chrono::duration<double, std::milli>(time).count();
}

std::vector<LayerCost> layers_of(const std::vector<TracedGradient>& gradients) {
  std::vector<LayerCost> layers;
  for (const TracedGradient& gradient : gradients)
    layers.push_back({gradient.forward, gradient.backward, gradient.count * sizeof(float)});
  std::ranges::reverse(layers);
  return layers;
}

std::vector<Forecast> forecast(const std::vector<LayerCost>& layers,
                               const std::vector<ExchangeCost>& costs, const Config& config) {
  const scheduler::LinkCost& dense = costs.front().link;
  std::vector<Forecast> forecasts;
  for (const ExchangeCost& cost : costs) {
    Forecast made{.cost = cost};
    for (const auto& schedule : scheduler::known_schedules(layers, cost.link))
      made.schedules.push_back(scheduler::simulate(layers, schedule.options));

    scheduler::SimulationOptions options;
    options.link = cost.link;
    options.small_link = dense;
    const bool is_dense = &cost == &costs.front();
    options.small_bytes = is_dense ? 0 : config.compress_min_bytes;
    options.plan.bucket_bytes = config.bucket_bytes;
    options.plan.slice_bytes = config.slice_bytes;
    options.scheduler.credit_bytes = config.credit_bytes;
    options.scheduler.policy = scheduler::parse_policy(config.policy);
    options.gating = Gating::Iteration;
    made.barrier = scheduler::tune(layers, options);
    options.gating =
        options.scheduler.policy == scheduler::Policy::Dear ? Gating::Halves : Gating::Layer;
    made.by_layer = scheduler::tune(layers, options, is_dense);
    std::vector<LayerCost> compressed = layers;  // the others may travel faster
    for (LayerCost& layer : compressed)
      if (layer.bytes < options.small_bytes) layer.bytes = 0;
    made.bound = scheduler::lower_bound(compressed, cost.link);
    forecasts.push_back(std::move(made));
  }
  return forecasts;
}

Advice advise(const std::vector<Forecast>& forecasts, const Config& config, bool may_be_dense) {
  const auto step_ms = [](const Forecast& f) {
    return in_milliseconds(f.barrier.prediction.iteration);
  };
  const auto weighed_ms = [&](const Forecast& f) { return step_ms(f) * f.relative_steps; };
  const Forecast& dense = forecasts.front();
  const auto allowed = std::span(forecasts).subspan(may_be_dense || forecasts.size() == 1 ? 0 : 1);
  const Forecast& fastest = *std::ranges::min_element(allowed, {}, weighed_ms);
  const auto is_enough = [&](const Forecast& f) {
    return weighed_ms(f) * kWorthIt <= weighed_ms(fastest);
  };
  const Forecast* mildest = &*std::ranges::find_if(allowed, is_enough);
  for (const Forecast& f : allowed) {
    const int bits = lean_bits(mildest->cost.compressor);
    if (bits != 0 && is_enough(f) && lean_bits(f.cost.compressor) > bits) mildest = &f;
  }
  const Forecast& chosen = *mildest;

  Advice advice{.compressor = chosen.cost.compressor,
                .step_ms = step_ms(chosen),
                .dense_ms = step_ms(dense),
                .sizes = chosen.barrier.options};
  advice.settings = settings_for(advice.compressor, chosen.barrier.options, config);
  advice.by_layer_ms = in_milliseconds(chosen.by_layer.prediction.iteration);
  advice.by_layer_settings = settings_for(advice.compressor, chosen.by_layer.options, config);
  if (forecasts.size() == 1) {
    advice.reason = "no compression, because no compressor is set. A step takes " +
                    in_ms(step_ms(dense)) + " ms.";
  } else if (&chosen == &dense) {
    advice.reason = "no compression, because it would save only " +
                    in_ms(step_ms(dense) - weighed_ms(fastest)) + " ms of a step's " +
                    in_ms(step_ms(dense)) + " ms.";
  } else {
    advice.reason = chosen.cost.compressor + ": a step takes " + in_ms(step_ms(chosen)) +
                    " ms instead of " + in_ms(step_ms(dense)) + " ms.";
  }
  return advice;
}

}  // namespace tersum::planner
