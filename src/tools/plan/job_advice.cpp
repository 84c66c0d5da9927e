#include "src/tools/plan/job_advice.hpp"

#include <algorithm>
#include <utility>

namespace tersum::tools {
namespace {

using planner::kWorthIt;

Bottleneck predicted_bottleneck(const StepPrediction& step, const SlowestRank& slowest) {
  return bottleneck_of({slowest.usual_ms / 1e3, (step.step_ms - step.compute_ms) / 1e3,
                        (slowest.compute_ms - slowest.usual_ms) / 1e3});
}

SlowestRank slowest_rank_of(const JobModel& model) {
  const StepBreakdown& step = model.job().breakdown;
  const double slowest = step.compute_seconds + step.straggler_seconds;
  const double compute_ms = model.predict().compute_ms;
  return {step.slowest_rank, compute_ms,
          slowest > 0 ? compute_ms * step.compute_seconds / slowest : compute_ms};
}

}  // namespace

LosslessChanges lossless_changes(const JobModel& model, bool is_on_recorded_network, bool on_gpus) {
  const RecordedJob& job = model.job();
  const JobSettings& settings = job.settings;
  if (settings.is_sync()) return {};
  // Local accumulation and deltas apply only between hosts.
  if (is_on_recorded_network && settings.hosts == 1 && shards_span_hosts(job)) return {};

  const StepPrediction now = model.predict();
  // Busy hosts wait longer than the model predicts. So a recorded verdict of network-bound stands
  // unless the planned network makes the communication negligible.
  const bool is_network_bound =
      predicted_bottleneck(now, slowest_rank_of(model)) == Bottleneck::Network ||
      (bottleneck_of(job.breakdown) == Bottleneck::Network &&
       now.compute_ms < kWorthIt * now.step_ms);
  const auto pays = [&](LosslessChanges changes) {
    const StepPrediction then = model.predict(changes);
    return then.step_ms < kWorthIt * now.step_ms ||
           (is_network_bound && then.sent_bytes < kWorthIt * now.sent_bytes);
  };
  const bool has_remedy = !settings.is_zero() || !settings.accumulates_locally();
  // On GPUs, waits for the framework's all-gathers are recorded as compute, so no fit shows them.
  const bool hides_gathers = is_on_recorded_network && on_gpus && job.traffic.weight_bytes > 0;
  return {.sends_once =
              job.traffic.sent_micro_batches >= 1.5 && has_remedy && pays({.sends_once = true}),
          .delta = settings.weights == "none" && (hides_gathers || pays({.delta = true}))};
}

void advise_job(Report& report, const JobModel& model, JobReport job, Shortlist list,
                const Config& config) {
  const JobSettings& settings = model.job().settings;
  const auto compressors =
      std::ranges::count(list.candidates, MethodKind::Compressor, &Candidate::kind);
  // sync() replaces DDP, and needs a replica of the model on each host.
  if (settings.framework != "DDP") list.candidates.resize(static_cast<std::size_t>(compressors));

  job.current = model.predict();
  job.lossless = model.predict(job.changes);
  const SlowestRank slowest = slowest_rank_of(model);
  job.remaining = predicted_bottleneck(job.lossless, slowest);
  const std::optional<std::size_t> current = model.current();

  // A job that compresses already takes a further loss only as the last resort.
  const bool is_last_resort =
      job.remaining == Bottleneck::Network && !job.changes.sends_once && !job.changes.delta;
  const bool keeps = settings.is_sync() || (current != 0 && !is_last_resort);
  report.forecasts = model.forecast(job.changes, static_cast<std::size_t>(compressors));
  report.ranking =
      rank_methods(std::move(list.candidates), report.forecasts, list.optimizer, config,
                   {.slowest = slowest,
                    .current = current,
                    .step_ms = job.lossless.step_ms,
                    .keeps = keeps,
                    .is_sharded = shards_span_hosts(model.job())});
  if (!list.optimizer.empty())  // The report stays short: it explains only what was asked for.
    std::erase_if(report.ranking.rejected,
                  [](const Candidate& method) { return !method.is_named; });

  job.advised = job.lossless;
  for (std::size_t i = 0; i < report.forecasts.size() && report.ranking.changes_compressor; ++i)
    if (report.forecasts[i].cost.compressor == report.ranking.choice.compressor)
      job.advised = model.predict(job.changes, i);
  report.job = std::move(job);
}

}  // namespace tersum::tools
