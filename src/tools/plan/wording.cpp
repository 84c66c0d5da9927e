#include "src/tools/plan/wording.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cctype>
#include <cmath>
#include <string_view>
#include <vector>

#include "tersum/compressor.hpp"

namespace tersum::tools {
namespace {

using planner::kWorthIt;
using planner::listed;
using Words = std::vector<std::string>;

constexpr std::string_view kAuto = "TERSUM_AUTO=", kCompressor = "TERSUM_COMPRESSOR=";

std::string amount(double bytes) {
  if (bytes >= 1e9) return fmt::format("{:.1f} GB", bytes / 1e9);
  return bytes >= 1e6 ? fmt::format("{:.1f} MB", bytes / 1e6)
                      : fmt::format("{:.1f} kB", bytes / 1e3);
}

/// "a, b and c"
std::string enumerated(Words parts) {
  if (parts.size() < 2) return parts.empty() ? "" : parts.front();
  const std::string last = parts.back();
  parts.pop_back();
  return fmt::format("{} and {}", fmt::join(parts, ", "), last);
}

std::string with_compressor(const std::string& spec) {
  return spec == "none" ? "without compression" : "with " + spec;
}

const Candidate& candidate_of(const Ranking& ranking, MethodKind kind, const std::string& spec) {
  return *std::ranges::find_if(ranking.candidates, [&](const Candidate& candidate) {
    return candidate.kind == kind && candidate.spec == spec;
  });
}

// ---- the recorded job ----

std::string verdict_on(const RecordedJob& job) {
  const StepBreakdown& step = job.breakdown;
  const Bottleneck bottleneck = bottleneck_of(step);
  std::string verdict = "is " + std::string(to_string(bottleneck));
  if (bottleneck == Bottleneck::Straggler)
    verdict = step.slowest_rank < 0
                  ? "waits for a different straggler in each step"
                  : fmt::format("waits for a straggler, rank {}", step.slowest_rank);
  return fmt::format(
      "The recorded job {}. A step takes {}: compute {}, exposed communication {}, stragglers {}.",
      verdict, duration(1e3 * step.seconds()), duration(1e3 * step.compute_seconds),
      duration(1e3 * step.exposed_seconds), duration(1e3 * step.straggler_seconds));
}

std::string description_of(const RecordedJob& job) {
  const JobSettings& settings = job.settings;
  const StepTraffic& traffic = job.traffic;
  std::string text = "It runs" + (settings.framework.empty() ? "" : " " + settings.framework) +
                     fmt::format(" on {} rank{}", job.ranks, job.ranks == 1 ? "" : "s");
  if (!settings.compressor.empty()) text += " " + with_compressor(settings.compressor);
  const auto all = std::llround(traffic.micro_batches);
  const auto sent = std::llround(traffic.sent_micro_batches);
  if (all > 1 && !settings.is_sync())
    text += fmt::format(", and exchanges gradients after {} of {} micro-batches",
                        sent >= all ? "each" : std::to_string(sent), all);
  text += '.';
  if (traffic.sent_bytes <= 0) return text;
  text += fmt::format(" Each {} sends {} per step", job.is_by_host() ? "host" : "rank",
                      amount(job.ranks_per_link() * traffic.sent_bytes));
  if (traffic.weight_bytes <= 0) return text + ".";
  const char* const kind = settings.weights.starts_with("delta") ? "delta-encoded "
                           : settings.weights == "none"          ? "uncompressed "
                                                                 : "";
  return text + fmt::format(", including {} of {}weights.",
                            amount(job.ranks_per_link() * traffic.weight_bytes), kind);
}

/// Adds the prediction for the job's settings, and for the advised ones.
void add_predictions(const Report& report, const JobReport& job, Words& lines) {
  const RecordedJob& recorded = job.recorded;
  if (recorded.settings.weights == "none" && recorded.traffic.weight_bytes > 0 &&
      bottleneck_of(recorded.breakdown) == Bottleneck::Compute)
    lines.emplace_back(
        "On GPUs, that compute time includes the waits for the framework's weight all-gathers.");
  if (!job.is_on_recorded_network)
    lines.push_back(fmt::format("On {}, the predicted step time with these settings is {}.",
                                report.network, duration(job.current.step_ms)));
  Words changes;
  if (job.changes.sends_once) changes.emplace_back("gradients sent once per step");
  if (job.changes.delta) changes.emplace_back("delta-encoded weights");
  const auto add = [&](std::string_view opening, const StepPrediction& step) {
    lines.push_back(
        fmt::format("{} {}, each {} would send about {} per step, and a step would take about {}.",
                    opening, enumerated(changes), job.recorded.is_by_host() ? "host" : "rank",
                    amount(step.sent_bytes), duration(step.step_ms)));
  };
  const bool is_lossless_first = !changes.empty();
  if (is_lossless_first) add("With", job.lossless);
  if (!report.ranking.changes_compressor) return;
  const std::string& spec = report.ranking.choice.compressor;
  changes = {(spec == "none" ? "uncompressed gradients" : spec) +
             (is_lossless_first ? " as well" : "")};
  add("With", job.advised);
}

/// Says how the program sends only its last micro-batch. Local accumulation has its own variable.
std::string how_to_send_once(const RecordedJob& job) {
  const JobSettings& settings = job.settings;
  constexpr std::string_view kEarlier = "for all but the last micro-batch of a step";
  if (settings.is_zero()) return "";  // DeepSpeed knows the last micro-batch.
  if (settings.entry == "horovod" || settings.framework == "Horovod")
    return fmt::format(
        "Pass backward_passes_per_step={} to DistributedOptimizer, and do not call synchronize() "
        "between micro-batches.",
        std::llround(job.traffic.sent_micro_batches));
  if (settings.framework == "FSDP2")
    return fmt::format("Call model.set_requires_{}(False) {}, and pass True for the last.",
                       !shards_span_hosts(job) && job.is_by_host() ? "all_reduce" : "gradient_sync",
                       kEarlier);
  if (settings.framework == "DDP" || settings.is_fsdp())
    return fmt::format("Use model.no_sync() {}.", kEarlier);
  return "Accumulate the micro-batches on each rank, and exchange the gradients once per step.";
}

void add_lossless_actions(const JobReport& job, Words& settings, Words& actions) {
  const JobSettings& now = job.recorded.settings;
  if (job.changes.sends_once) {
    if (shards_span_hosts(job.recorded) && !now.accumulates_locally())
      settings.emplace_back("TERSUM_TORCH_ACCUMULATION=local");
    if (std::string how = how_to_send_once(job.recorded); !how.empty())
      actions.push_back(std::move(how));
  }
  if (job.changes.delta) settings.emplace_back("TERSUM_TORCH_WEIGHTS=delta");
}

/// Returns the advice for a network-bound job that no setting would speed up.
const char* last_resort(const JobSettings& settings) {
  if (settings.is_sync()) return "Raise the parameter steps in the spec of sync().";
  return "There is nothing to change in Tersum. A larger batch would send the same bytes for more "
         "compute.";
}

// ---- a table, or a timeline without steps ----

void add_predictions(const Report& report, Words& lines) {
  const Ranking& ranking = report.ranking;
  const planner::Advice& choice = ranking.choice;
  const double compute_ms = report.compute_ms();
  const double behind_ms =
      ranking.slow_rank ? ranking.slow_rank->compute_ms - ranking.slow_rank->usual_ms : 0;
  const Bottleneck bottleneck =
      bottleneck_of({std::max(0.0, compute_ms - behind_ms) / 1e3,
                     (choice.dense_ms - compute_ms) / 1e3, behind_ms / 1e3});
  lines.push_back(fmt::format(
      "On {}, the uncompressed job {}. The predicted step time is {}, including {} of compute.",
      report.network,
      bottleneck == Bottleneck::Straggler ? "waits for a straggler"
                                          : "is " + std::string(to_string(bottleneck)),
      duration(choice.dense_ms), duration(compute_ms)));
  if (ranking.changes_compressor)
    lines.push_back(fmt::format("With {}, a step would take {}, a speedup of {:.1f}x.",
                                choice.compressor, duration(choice.step_ms),
                                choice.dense_ms / choice.step_ms));
}

/// Returns the advised sizes of buckets, slices and credit. GPUs have other variables and defaults.
Words sizes_among(Words settings, bool on_gpus) {
  std::erase_if(settings,
                [&](const std::string& text) { return on_gpus || text.starts_with(kCompressor); });
  return settings;
}

void add_overlap(const Report& report, const Words& sizes, Words& lines) {
  const planner::Advice& choice = report.ranking.choice;
  if (choice.by_layer_ms >= kWorthIt * choice.step_ms) return;
  const Words other = sizes_among(choice.by_layer_settings, report.on_gpus);
  std::string condition;
  if (other != sizes) condition = " and" + (other.empty() ? " the default sizes" : listed(other));
  lines.push_back(fmt::format("Under DDP, tersum.torch.overlap(){} would shorten the step to {}.",
                              condition, duration(choice.by_layer_ms)));
}

// ---- both ----

std::string evidence_for(const Candidate& chosen, const std::string& optimizer) {
  const std::string evidence = describe_evidence(chosen.finding, optimizer);
  if (chosen.finding.verdict == Verdict::Trains)
    return fmt::format("Evidence: {} {}.", chosen.spec, evidence);
  return fmt::format("Caution: {} is advised only because you named it. It {}.", chosen.spec,
                     evidence);
}

void add_evidence(const Ranking& ranking, Words& lines) {
  const std::string& optimizer = ranking.optimizer;
  const Candidate& compressor =
      candidate_of(ranking, MethodKind::Compressor, ranking.choice.compressor);
  if (ranking.changes_compressor && compressor.spec != "none") {
    lines.push_back(evidence_for(compressor, optimizer));
  } else if (compressor.finding.verdict == Verdict::Loses && !optimizer.empty()) {
    lines.push_back(fmt::format("Caution: the job's compressor, {}, {}.", compressor.spec,
                                describe_evidence(compressor.finding, optimizer)));
  }
  if (!ranking.sync.empty()) {
    const Candidate& sync = candidate_of(ranking, MethodKind::Sync, ranking.sync);
    lines.push_back(fmt::format("With the sync method {}, a step would take {}. {}", sync.spec,
                                duration(sync.step_ms), evidence_for(sync, optimizer)));
  }
  Words rejected;
  for (const Candidate& faster : ranking.rejected)
    rejected.push_back(fmt::format("{} ({}) {}", faster.spec, duration(faster.step_ms),
                                   outcome_of(faster.finding, optimizer)));
  if (rejected.empty()) return;
  lines.push_back(fmt::format("Not advised: {}.{}", fmt::join(rejected, "; "),
                              optimizer.empty() ? " Pass --optimizer for advice on yours." : ""));
}

/// Adds the variables that select a compressor in this kind of job. Returns the sentence that sets
/// them, together with the `settings` so far.
std::string select_compressor(const std::string& spec, const std::string& entry, Words& settings) {
  const std::string automatic = std::string(kAuto) + spec, plain = std::string(kCompressor) + spec;
  const Words others = settings;
  const bool is_in_code = entry == "compress" || entry == "horovod" || entry == "jax";
  const bool is_known = is_in_code || entry == "auto" || entry == "launcher";
  settings.insert(settings.begin(), plain);
  // TERSUM_AUTO alone may decline to compress, and TERSUM_COMPRESSOR alone attaches to nothing.
  if (spec != "none" && (entry == "auto" || !is_known))
    settings.insert(settings.begin(), automatic);
  if (is_known || spec == "none")
    return "Set" + listed(settings) + "." +
           (is_in_code ? " If the program names a compressor, change that one instead." : "");
  return fmt::format("Set{} for a PyTorch script, or{} for Horovod, JAX and C++.{}",
                     listed({automatic}), listed({plain}),
                     others.empty() ? "" : " Also set" + listed(others) + ".");
}

std::string straggler_action(int rank) {
  if (rank < 0) return "Check for uneven batches or overloaded hosts, and record the job again.";
  return fmt::format(
      "Check the data loader and the host of rank {} with tersum-status, and then record the job "
      "again.",
      rank);
}

}  // namespace

std::string duration(double ms) {
  return ms < 1e4 ? planner::in_ms(ms) + " ms" : fmt::format("{:.1f} s", ms / 1e3);
}

void write_advice(Report& report, const Config& config) {
  const Ranking& ranking = report.ranking;
  const std::string& spec = ranking.choice.compressor;
  Words &lines = report.advice.findings, &settings = report.advice.settings, actions;
  bool selects = ranking.changes_compressor;
  if (report.job) {
    lines = {verdict_on(report.job->recorded), description_of(report.job->recorded)};
    add_predictions(report, *report.job, lines);
    add_lossless_actions(*report.job, settings, actions);
    if (report.job->remaining == Bottleneck::Network && !selects && ranking.sync.empty() &&
        settings.empty() && actions.empty())
      actions.emplace_back(last_resort(report.job->recorded.settings));
  } else {
    add_predictions(report, lines);
    settings = sizes_among(ranking.choice.settings, report.on_gpus);
    add_overlap(report, settings, lines);
    selects = selects || make_compressor(config.compressor)->spec() != "none";
  }
  if (const auto& slow = ranking.slow_rank; slow && slow->rank >= 0)
    lines.push_back(fmt::format(
        "Rank {} computes for {} per step, and a typical rank for {}.{}", slow->rank,
        duration(slow->compute_ms), duration(slow->usual_ms),
        ranking.is_straggler_first ? " A lossy method would gain less than that rank costs." : ""));
  add_evidence(ranking, lines);

  if (selects) {
    const std::string entry = report.job ? report.job->recorded.settings.entry : "";
    actions.insert(actions.begin(), select_compressor(spec, entry, settings));
  } else if (!settings.empty()) {
    actions.insert(actions.begin(), "Set" + listed(settings) + ".");
  }
  if (!ranking.sync.empty()) {
    if (!actions.empty()) {
      actions.front().front() = static_cast<char>(std::tolower(actions.front().front()));
      actions.front().insert(0, "Without sync(), ");
    }
    actions.insert(actions.begin(),
                   fmt::format("Call tersum.torch.sync(model, optimizer, \"{}\").", ranking.sync));
  }
  if (ranking.slow_rank && ranking.is_straggler_first) {
    if (actions.empty()) actions.emplace_back("There is nothing to change in Tersum.");
    actions.push_back(straggler_action(ranking.slow_rank->rank));
  }
  report.advice.action =
      actions.empty() ? "There is nothing to change." : fmt::format("{}", fmt::join(actions, " "));
}

}  // namespace tersum::tools
