#include "src/tools/plan/job_model.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "tersum/compressor.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using planner::ExchangeCost;
using planner::in_milliseconds;
using planner::TracedGradient;
using scheduler::Time;

/// The deltas of a step's weights, divided by those weights. This is a cautious figure, that of
/// fp32 weights which all change.
constexpr double kDeltaShare = 2.0 / 3;
/// A CPU's time to find, pack and apply deltas, for each gathered byte: that of an exchange of lean.
constexpr double kDeltaNsPerByte = 1.14;
constexpr double kMinGbit = 1e-6, kMaxGbit = 1e5;

/// The share of a buffer that each of so many participants sends in an all-gather.
double remote_share(int participants) {
  const double count = std::max(2, participants);
  return (count - 1) / count;
}

Time from_ms(double ms) {
  constexpr double kMaxNs = 1e18;
  return Time(static_cast<Time::rep>(std::min(ms * 1e6, kMaxNs)));
}

double total_bytes(const std::vector<TracedGradient>& gradients) {
  double bytes = 0;
  for (const TracedGradient& gradient : gradients)
    bytes += static_cast<double>(gradient.count * sizeof(float));
  return bytes;
}

/// Whether the framework gathers the weights for each forward pass and each backward pass.
bool gathers_in_passes(const JobSettings& settings) {
  return !settings.is_zero() || settings.framework == "ZeRO 3";
}

}  // namespace

std::string compressor_of(const JobSettings& settings) {
  if (settings.compressor.empty() || settings.is_sync()) return "";
  try {
    return make_compressor(settings.compressor)->spec();
  } catch (const Error&) {  // It may come from a plug-in or from a newer release.
    return "";
  }
}

JobModel::JobModel(RecordedJob job, std::vector<TracedGradient> gradients,
                   std::vector<ExchangeCost> costs, int cost_ranks, Config config)
    : job_(std::move(job)),
      gradients_(std::move(gradients)),
      costs_(std::move(costs)),
      cost_ranks_(cost_ranks),
      config_(std::move(config)),
      compute_ms_(1e3 * (job_.breakdown.compute_seconds + job_.breakdown.straggler_seconds)) {
  const JobSettings& settings = job_.settings;
  const StepTraffic& traffic = job_.traffic;
  const std::string spec = compressor_of(settings);
  for (std::size_t i = costs_.size(); i-- > 0;)
    if (make_compressor(costs_[i].compressor)->spec() == spec) current_ = i;

  // Without Tersum, ZeRO would send every micro-batch that is now accumulated locally.
  const bool replaces_all = settings.is_zero() && settings.accumulates_locally();
  const double dense_passes = std::max(passes({}), replaces_all ? traffic.micro_batches : 0);
  const double dense = job_.ranks_per_link() * (traffic.dense_bytes - traffic.dense_weight_bytes);
  pass_bytes_ = dense / dense_passes / (2 * remote_share(job_.ranks));
  if (dense <= 0)  // A reduce-scatter sends half as much as an all-reduce.
    pass_bytes_ = total_bytes(gradients_) * (settings.is_fsdp() ? 0.5 : 1);
  pass_bytes_ = std::max<double>(pass_bytes_, sizeof(float));
  if (!current_ && !settings.is_sync() && spec.empty() &&
      (recorded_ratio() == 0 || recorded_ratio() > planner::kWorthIt))
    current_ = 0;  // Its bytes show no compression.
}

double JobModel::passes(LosslessChanges changes) const {
  return changes.sends_once ? 1 : std::max(1.0, job_.traffic.sent_micro_batches);
}

/// Returns the recorded bytes of gradients, divided by those without compression, or 0.
double JobModel::recorded_ratio() const {
  const double sent = job_.ranks_per_link() * (job_.traffic.sent_bytes - job_.traffic.weight_bytes);
  return std::max(0.0, sent) / passes({}) / (2 * remote_share(job_.links()) * pass_bytes_);
}

ExchangeCost JobModel::cost_of(std::optional<std::size_t> compressor) const {
  const std::optional<std::size_t> index = compressor ? compressor : current_;
  ExchangeCost cost = costs_.at(index.value_or(0));

  // The costs hold for fp32. The recorded bytes correct them for the job's dtype and its rules.
  const double dense = 2 * remote_share(job_.links());
  const planner::Network recorded{.ranks = std::max(2, job_.links()), .gbit = 1};
  const ExchangeCost own = on_network(costs_.at(current_.value_or(0)), cost_ranks_, recorded);
  const double correction =
      recorded_ratio() > 0 && own.sent_ratio > 0 ? recorded_ratio() * dense / own.sent_ratio : 1;
  const bool is_calibrated = recorded_ratio() > 0 && current_.value_or(0) != 0;
  double factor = 1;
  if (index == current_ || (is_calibrated && index != 0)) {
    factor = correction;
  } else if (index != 0 && job_.settings.gradient_bits > 0) {
    factor = 32 / job_.settings.gradient_bits;
  }

  if (network_.gbit > 0) {
    cost.sent_ratio *= factor;
    return on_network(cost, cost_ranks_, network_);
  }
  const ExchangeCost& link = costs_.front();
  cost.sent_ratio = std::min(cost.sent_ratio * factor, link.sent_ratio);
  const double wire_ns = link.link.beta_ns_per_byte * cost.sent_ratio / link.sent_ratio;
  cost.link.beta_ns_per_byte =
      index.value_or(0) == 0 ? wire_ns : std::max(cost.link.beta_ns_per_byte, wire_ns);
  return cost;
}

std::vector<TracedGradient> JobModel::pass(LosslessChanges changes) const {
  double backward_ms = 0;
  for (const TracedGradient& gradient : gradients_)
    backward_ms += in_milliseconds(gradient.backward);
  const double recorded_ms = 1e3 * (job_.breakdown.seconds() - job_.breakdown.exposed_seconds);
  const double stretch =
      recorded_ms > 0 ? compute_ms_ / std::max(recorded_ms, backward_ms * passes({})) : 0;
  const double scale = pass_bytes_ / std::max(1.0, total_bytes(gradients_));

  // All that does not overlap with the exchange counts as its forward pass: the data loader, the
  // optimizer, and the micro-batches that send nothing.
  std::vector<planner::MadeGradient> made;
  double made_ms = 0;
  for (const TracedGradient& gradient : gradients_) {
    made_ms += stretch * in_milliseconds(gradient.backward);
    const double count = std::max(1.0, std::round(scale * static_cast<double>(gradient.count)));
    made.push_back({gradient.name, static_cast<std::size_t>(count), from_ms(made_ms)});
  }
  const double forward_ms = std::max(0.0, compute_ms_ / passes(changes) - made_ms);
  return planner::training_step(std::move(made), from_ms(forward_ms));
}

double JobModel::weight_bytes(LosslessChanges changes) const {
  const StepTraffic& traffic = job_.traffic;
  double bytes = job_.ranks_per_link() * traffic.weight_bytes;
  if (changes.delta) {  // Only the first all-gather after an update finds changes.
    const double gathers = 2 * std::max(1.0, traffic.micro_batches);
    bytes *= kDeltaShare / (gathers_in_passes(job_.settings) ? gathers : 1);
  }
  return bytes * remote_share(network_.ranks) / remote_share(job_.links());
}

/// Returns the time for which the weight all-gathers are exposed.
double JobModel::weights_ms(LosslessChanges changes, double hidden_gradient_ms) const {
  const ExchangeCost& dense = costs_.front();
  const double ns_per_byte =
      network_.gbit > 0 ? 8 / network_.gbit : dense.link.beta_ns_per_byte / dense.sent_ratio;
  const double wire_ms = weight_bytes(changes) * ns_per_byte / 1e6;
  const bool is_delta = changes.delta || job_.settings.weights.starts_with("delta");
  const double gathered_bytes = job_.traffic.dense_weight_bytes / remote_share(job_.ranks);
  const double cpu_ms = is_delta && !network_.on_gpus ? gathered_bytes * kDeltaNsPerByte / 1e6 : 0;
  if (!gathers_in_passes(job_.settings)) return cpu_ms + wire_ms;

  // Prefetching hides deltas behind the first forward pass, and whole weights behind all passes.
  // It cannot hide the module that a pass begins with.
  const double compute_ms =
      compute_ms_ * job_.breakdown.compute_seconds /
      std::max(1e-9, job_.breakdown.seconds() - job_.breakdown.exposed_seconds);
  const double window_ms = is_delta ? compute_ms / 3 / std::max(1.0, job_.traffic.micro_batches)
                                    : std::max(0.0, compute_ms - hidden_gradient_ms);
  const double first_share = 1 / static_cast<double>(gradients_.size());
  return cpu_ms + wire_ms - (1 - first_share) * std::min(wire_ms, window_ms);
}

scheduler::Prediction JobModel::simulate_pass(LosslessChanges changes,
                                              const ExchangeCost& cost) const {
  scheduler::SimulationOptions options;
  options.link = cost.link;
  options.gating = scheduler::Gating::Iteration;
  options.plan.bucket_bytes = config_.bucket_bytes;
  options.plan.slice_bytes = config_.slice_bytes;
  options.scheduler.credit_bytes = config_.credit_bytes;
  return scheduler::simulate(planner::layers_of(pass(changes)), options);
}

StepPrediction JobModel::predict(LosslessChanges changes,
                                 std::optional<std::size_t> compressor) const {
  const ExchangeCost cost = cost_of(compressor);
  const scheduler::Prediction one = simulate_pass(changes, cost);
  const double count = passes(changes);
  const double hidden_ms = count * std::max(0.0, in_milliseconds(one.communication - one.exposed));
  return {compute_ms_ + count * in_milliseconds(one.exposed) + weights_ms(changes, hidden_ms),
          compute_ms_, count * pass_bytes_ * cost.sent_ratio + weight_bytes(changes)};
}

bool JobModel::outruns_cpu() const {
  JobModel unlimited = *this;
  unlimited.set_network({.ranks = std::max(2, job_.links()), .gbit = kMaxGbit});
  return unlimited.predict().step_ms > 1e3 * job_.breakdown.seconds();
}

bool JobModel::fit_network(bool on_gpus) {
  const double recorded_ms = 1e3 * job_.breakdown.seconds();
  network_ = {.ranks = std::max(2, job_.links()), .gbit = kMaxGbit, .on_gpus = on_gpus};
  if (predict().step_ms > recorded_ms) network_.start_up = Time(1);
  if (predict().step_ms >= recorded_ms) return false;
  double slow = kMinGbit, fast = kMaxGbit;
  while (fast > 1.0005 * slow) {
    network_.gbit = std::sqrt(slow * fast);
    (predict().step_ms > recorded_ms ? slow : fast) = network_.gbit;
  }
  return true;
}

std::vector<planner::Forecast> JobModel::forecast(LosslessChanges changes,
                                                  std::size_t count) const {
  std::vector<ExchangeCost> costs;
  for (std::size_t i = 0; i < count; ++i) costs.push_back(cost_of(i));
  std::vector<planner::Forecast> forecasts =
      planner::forecast(planner::layers_of(pass(changes)), costs, config_);
  for (std::size_t i = 0; i < count; ++i) {
    planner::Forecast& made = forecasts[i];
    // The timeline does not record the job's sizes, so the advice does not tune them.
    made.barrier.prediction = simulate_pass(changes, costs[i]);
    const double weights = predict(changes, i).step_ms -
                           passes(changes) * in_milliseconds(made.barrier.prediction.iteration);
    const auto whole = [&](Time time) {
      return from_ms(passes(changes) * in_milliseconds(time) + weights);
    };
    const auto extend = [&](scheduler::Prediction& step) {
      step.iteration = whole(step.iteration);
      step.compute = from_ms(compute_ms_);
      step.exposed = std::max(Time(), step.iteration - step.compute);
    };
    std::ranges::for_each(made.schedules, extend);
    extend(made.barrier.prediction);
    extend(made.by_layer.prediction);
    made.bound = whole(made.bound);
  }
  return forecasts;
}

}  // namespace tersum::tools
