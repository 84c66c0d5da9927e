#include "src/tools/plan/report.hpp"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "src/tools/print.hpp"

namespace tersum::tools {
namespace {

using nlohmann::ordered_json;
using planner::in_milliseconds;

/// A schedule, and what a step takes with each compressor.
struct Row {
  std::string name, help;
  std::vector<scheduler::Prediction> steps;
};

std::vector<Row> rows_of(const Report& report) {
  std::vector<Row> rows;
  const auto add = [&](std::string_view name, std::string_view help, const auto& step_of) {
    Row& row = rows.emplace_back(Row{std::string(name), std::string(help), {}});
    for (const Forecast& forecast : report.forecasts) row.steps.push_back(step_of(forecast));
  };
  const auto schedules =
      scheduler::known_schedules(report.layers, report.forecasts.front().cost.link);
  for (std::size_t i = 0; i < schedules.size(); ++i)
    add(schedules[i].name, schedules[i].help, [i](const Forecast& f) { return f.schedules[i]; });
  add("tersum", "slices, all of them before the next forward pass",
      [](const Forecast& f) { return f.barrier.prediction; });
  add("tersum by layer", "slices, each layer waits for its own",
      [](const Forecast& f) { return f.by_layer.prediction; });
  return rows;
}

double megabytes(const Report& report) {
  double bytes = 0;
  for (const auto& layer : report.layers) bytes += static_cast<double>(layer.bytes);
  return bytes / 1e6;
}

// ---- ranking ----

const char* name_of(Verdict verdict) {
  constexpr const char* kNames[] = {"trains", "no evidence", "falls short", "loses"};
  return kNames[static_cast<std::size_t>(verdict)];
}

template <class Value>
ordered_json or_null(const std::optional<Value>& value) {
  return value ? ordered_json(*value) : ordered_json();
}

ordered_json or_null(const std::string& text) {
  return text.empty() ? ordered_json() : ordered_json(text);
}

void print_ranking(const Ranking& ranking) {
  std::size_t width = 16;
  for (const Candidate& one : ranking.candidates) width = std::max(width, one.spec.size() + 2);
  print("#\n# Steps and time to reach the loss of uncompressed training {}, relative to it:\n",
        with_optimizer(ranking.optimizer));
  print("# {:{}}{:12}{:>10}{:>7}{:>7}  evidence\n", "method", width, "kind", "step (ms)", "steps",
        "time");
  for (const Candidate& one : ranking.candidates) {
    print("# {:{}}{:12}{:10.1f}", one.spec, width,
          one.kind == MethodKind::Sync ? "sync" : "compressor", one.step_ms);
    if (one.relative_time)
      print("{:7.2f}{:7.3f}", *one.finding.relative_steps, *one.relative_time);
    else
      print("{:>7}{:>7}", "-", "-");
    const std::string evidence = describe_evidence(one.finding, ranking.optimizer);
    print("{}{}\n", evidence.empty() ? "" : "  ", evidence);
  }
}

ordered_json json_of(const std::optional<SlowestRank>& slow) {
  if (!slow || slow->rank < 0) return {};
  return {{"rank", slow->rank}, {"compute_ms", slow->compute_ms}, {"usual_ms", slow->usual_ms}};
}

ordered_json json_of(const Ranking& ranking) {
  ordered_json methods = ordered_json::array();
  for (const Candidate& one : ranking.candidates) {
    ordered_json evidence = ordered_json::array();
    for (const Training& training : one.finding.trainings)
      evidence.push_back({{"task", training.task},
                          {"optimizer", training.optimizer},
                          {"ranks", training.ranks},
                          {"seeds", training.seeds},
                          {"steps", training.steps},
                          {"loses_percent", training.loses_percent}});  // null: it has diverged
    methods.push_back({{"spec", one.spec},
                       {"kind", one.kind == MethodKind::Sync ? "sync" : "compressor"},
                       {"step_ms", one.step_ms},
                       {"sent_ratio", one.sent_ratio},
                       {"verdict", name_of(one.finding.verdict)},
                       {"relative_steps",
                        one.relative_time ? or_null(one.finding.relative_steps) : ordered_json()},
                       {"relative_time", or_null(one.relative_time)},
                       {"evidence", std::move(evidence)}});
  }
  return methods;
}

ordered_json json_of(const std::optional<JobReport>& report) {
  if (!report) return {};
  const RecordedJob& job = report->recorded;
  const JobSettings& settings = job.settings;
  const StepBreakdown& step = job.breakdown;
  ordered_json document = {{"verdict", to_string(bottleneck_of(step))},
                           {"step_ms", 1e3 * step.seconds()},
                           {"compute_ms", 1e3 * step.compute_seconds},
                           {"exposed_ms", 1e3 * step.exposed_seconds},
                           {"straggler_ms", 1e3 * step.straggler_seconds},
                           {"predicted_step_ms", report->current.step_ms},
                           {"predicted_sent_bytes", report->current.sent_bytes},
                           {"steps", job.steps},
                           {"ranks", job.ranks},
                           {"entry", or_null(settings.entry)},
                           {"framework", or_null(settings.framework)},
                           {"compressor", or_null(settings.compressor)},
                           {"weights", or_null(settings.weights)},
                           {"accumulation", or_null(settings.accumulation)}};
  for_each_field(job.traffic, [&](const char* name, double value) { document[name] = value; });
  return document;
}

ordered_json advice_of(const Report& report) {
  const Ranking& ranking = report.ranking;
  const auto& job = report.job;
  // A job whose compressor is unknown here keeps it.
  const bool keeps = job && !ranking.changes_compressor && !job->recorded.settings.is_sync() &&
                     !job->recorded.settings.compressor.empty();
  return {{"text", report.advice.text()},
          {"action", report.advice.action},
          {"sync", or_null(ranking.sync)},
          {"compressor", keeps ? job->recorded.settings.compressor : ranking.choice.compressor},
          {"settings", report.advice.settings},
          {"step_ms", job ? job->advised.step_ms : ranking.choice.step_ms},
          {"sent_bytes", job ? ordered_json(job->advised.sent_bytes) : ordered_json()},
          {"dense_ms", ranking.choice.dense_ms}};
}

void print_schedules(const Report& report) {
  const std::vector<Row> rows = rows_of(report);
  print("# {}: {} gradients, {:.1f} MB, {:.1f} ms of compute per step\n# {}\n", report.trace,
        report.layers.size(), megabytes(report), report.compute_ms(), report.network);
  print("{:18}", "# step time (ms)");
  std::vector<std::size_t> widths;
  for (const Forecast& forecast : report.forecasts) {
    widths.push_back(std::max<std::size_t>(10, forecast.cost.compressor.size() + 2));
    print("{:>{}}", forecast.cost.compressor, widths.back());
  }
  const auto print_row = [&](const std::string& name, const auto& value_of) {
    print("\n{:18}", name);
    for (std::size_t i = 0; i < widths.size(); ++i) print("{:{}.1f}", value_of(i), widths[i]);
  };
  for (const Row& row : rows)
    print_row(row.name, [&](std::size_t i) { return in_milliseconds(row.steps[i].iteration); });
  print_row("# lower bound",
            [&](std::size_t i) { return in_milliseconds(report.forecasts[i].bound); });
  print_row("# exposed", [&](std::size_t i) {
    return in_milliseconds(report.forecasts[i].barrier.prediction.exposed);
  });
  if (report.forecasts.front().replayed_ms > 0) {
    print_row("# replayed", [&](std::size_t i) { return report.forecasts[i].replayed_ms; });
    print_row("# ... by layer",
              [&](std::size_t i) { return report.forecasts[i].replayed_by_layer_ms; });
  }
  print("\n");
}

}  // namespace

std::string WrittenAdvice::text() const {
  std::string text;
  for (const std::string& finding : findings) text += finding + " ";
  return text + action;
}

double Report::compute_ms() const {
  return in_milliseconds(forecasts.front().barrier.prediction.compute);
}

void print_text(const Report& report, bool has_tables) {
  for (const std::string& finding : report.advice.findings) print("{}\n", finding);
  if (has_tables) {
    print("\n");
    print_schedules(report);
    print_ranking(report.ranking);
    print("\n");
  }
  print("{}\n", report.advice.action);
}

void print_json(const Report& report) {
  ordered_json compressors = ordered_json::array();
  const std::vector<Row> rows = rows_of(report);
  for (std::size_t i = 0; i < report.forecasts.size(); ++i) {
    const Forecast& forecast = report.forecasts[i];
    const scheduler::LinkCost& link = forecast.cost.link;
    ordered_json schedules = ordered_json::object();
    for (const Row& row : rows)
      schedules[row.name] = {{"step_ms", in_milliseconds(row.steps[i].iteration)},
                             {"exposed_ms", in_milliseconds(row.steps[i].exposed)},
                             {"exchanges", row.steps[i].slices}};
    for (const auto& schedule : scheduler::known_schedules(report.layers, link))
      if (const auto& buckets = schedule.options.plan.buckets; !buckets.empty())
        schedules[std::string(schedule.name)]["buckets"] = buckets;  // for ExchangeOptions
    compressors.push_back({{"compressor", forecast.cost.compressor},
                           {"start_up_us", in_milliseconds(link.alpha) * 1e3},
                           {"ns_per_byte", link.beta_ns_per_byte},
                           {"start_ups_at_once", link.overlap},
                           {"sent_ratio", forecast.cost.sent_ratio},
                           {"bound_ms", in_milliseconds(forecast.bound)},
                           {"schedules", std::move(schedules)}});
    if (forecast.replayed_ms > 0)
      compressors.back()["replayed_ms"] = {{"tersum", forecast.replayed_ms},
                                           {"tersum by layer", forecast.replayed_by_layer_ms}};
  }
  const ordered_json document = {{"trace", report.trace},
                                 {"network", report.network},
                                 {"gradients", report.layers.size()},
                                 {"megabytes", megabytes(report)},
                                 {"compute_ms", report.compute_ms()},
                                 {"job", json_of(report.job)},
                                 {"slow_rank", json_of(report.ranking.slow_rank)},
                                 {"compressors", std::move(compressors)},
                                 {"optimizer", or_null(report.ranking.optimizer)},
                                 {"ranking", json_of(report.ranking)},
                                 {"advice", advice_of(report)}};
  print("{}\n", document.dump(2, ' ', false, ordered_json::error_handler_t::replace));
}

}  // namespace tersum::tools
