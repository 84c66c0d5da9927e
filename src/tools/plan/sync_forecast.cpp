#include "src/tools/plan/sync_forecast.hpp"

#include <algorithm>
#include <cmath>
#include <map>

#include "compressors/rules.hpp"
#include "compressors/text.hpp"
#include "src/planner/assumed_cost.hpp"
#include "src/planner/forecast.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

/// How long a round holds the training up to measure the changes and take the outer step, in copies
/// of the model within host memory.
double host_copies(const SyncPlan& plan, bool on_gpus) {
  constexpr double kOuterStep = 3, kToHostAndBack = 2, kGpuReadsHost = 1;
  const double own = plan.content == SyncContent::Gradients ? 0 : kOuterStep;
  if (!on_gpus) return own;
  if (plan.offload == SyncOffload::All) return own + kToHostAndBack;
  return plan.offload == SyncOffload::Outer ? kGpuReadsHost : 0;
}

std::string main_compressor_of(const SyncPlan& plan, const Config& config) {
  if (!plan.compressor.empty()) return plan.compressor;
  return plan.content == SyncContent::Gradients ? config.compressor : "none";
}

compressors::CompressorRules rules_of(const SyncPlan& plan, const Config& config) {
  return {main_compressor_of(plan, config), plan.rules,
          plan.min_bytes.value_or(config.compress_min_bytes)};
}

const planner::ExchangeCost& cost_of(const std::string& spec,
                                     const std::vector<planner::ExchangeCost>& costs) {
  for (const planner::ExchangeCost& cost : costs)
    if (make_compressor(cost.compressor)->spec() == spec) return cost;
  throw Error(Code::InvalidArgument, "the cost of " + spec + " is not known");
}

/// An exchange of so many bytes, all of which are ready at once.
scheduler::Prediction exchange_of(double bytes, const scheduler::LinkCost& link,
                                  const Config& config) {
  scheduler::SimulationOptions options;
  options.link = link;
  options.gating = scheduler::Gating::Iteration;
  options.plan.slice_bytes = config.slice_bytes;
  options.scheduler.credit_bytes = config.credit_bytes;
  const auto count = static_cast<std::size_t>(std::ceil(bytes / sizeof(float)));
  return scheduler::simulate({{.bytes = count * sizeof(float)}}, options);
}

}  // namespace

std::vector<std::string> compressors_of(const SyncPlan& plan, const Config& config) {
  std::vector<std::string> specs{make_compressor(main_compressor_of(plan, config))->spec()};
  const std::string rules = rules_of(plan, config).rules();
  for (const std::string_view rule : compressors::split(rules, ';'))
    if (!rule.empty()) specs.emplace_back(rule.substr(rule.find('=') + 1));
  return specs;
}

SyncForecast forecast_sync(const SyncPlan& plan, const std::vector<planner::TracedGradient>& model,
                           const std::vector<planner::ExchangeCost>& costs, const Config& config,
                           bool on_gpus) {
  using planner::in_milliseconds;
  const compressors::CompressorRules rules = rules_of(plan, config);
  std::map<std::string, double> bytes_by_spec;
  double compute_ms = 0, all_bytes = 0;
  for (const planner::TracedGradient& tensor : model) {
    const auto bytes = static_cast<double>(tensor.count * sizeof(float));
    compute_ms += in_milliseconds(tensor.forward + tensor.backward);
    all_bytes += bytes;
    auto method = rules.matching(tensor.name);  // a plan's rules hold for small tensors, too
    if (!method) method = rules.choose(tensor.name, tensor.count, DType::Float32, {});
    if (bytes > 0) bytes_by_spec[method->spec()] += bytes;
  }

  // A fragment's compressors take turns on the link, and their start-ups pass side by side.
  const auto steps = static_cast<double>(plan.steps), delay = static_cast<double>(plan.delay),
             fragments = static_cast<double>(plan.fragments);
  double busy_ms = 0, idle_ms = 0, sent = 0;
  for (const auto& [spec, bytes] : bytes_by_spec) {
    const planner::ExchangeCost& cost = cost_of(spec, costs);
    const scheduler::Prediction exchange = exchange_of(bytes / fragments, cost.link, config);
    busy_ms += in_milliseconds(exchange.communication);
    idle_ms = std::max(idle_ms, in_milliseconds(exchange.iteration - exchange.communication));
    sent += bytes * cost.sent_ratio;
  }

  // The steps of the delay hide an exchange, and so does the wait for other fragments in flight.
  const double in_flight = std::max(1.0, std::ceil(delay * fragments / steps));
  const double wait_ms = std::max(0.0, busy_ms + idle_ms - delay * compute_ms) / in_flight;
  const double host_ms = host_copies(plan, on_gpus) * all_bytes * planner::kCopyNsPerByte / 1e6;
  const double round_ms =
      std::max(steps * compute_ms + host_ms + fragments * wait_ms, fragments * busy_ms);
  return {round_ms / steps, all_bytes > 0 ? sent / all_bytes / steps : 0};
}

}  // namespace tersum::tools
