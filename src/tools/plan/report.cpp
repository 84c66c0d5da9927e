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

double compute_ms(const Report& report) {
  return in_milliseconds(report.forecasts.front().barrier.prediction.compute);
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
  print("#\n# Steps and time until a training {} is as good as the dense one:\n",
        with_optimizer(ranking.optimizer));
  print("# {:{}}{:12}{:>10}{:>7}{:>7}  evidence\n", "method", width, "kind", "ms a step", "steps",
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
  if (!slow) return {};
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

}  // namespace

void print_text(const Report& report) {
  const std::vector<Row> rows = rows_of(report);
  print("# {}: {} gradients, {:.1f} MB; a step computes for {:.1f} ms\n# {}\n", report.trace,
        report.layers.size(), megabytes(report), compute_ms(report), report.network);
  print("{:18}", "# ms a step");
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
  print_row("# no less than",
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
  print_ranking(report.ranking);
  print("{}\n", report.ranking.advice.text);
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
  const Advice& advice = report.ranking.advice;
  const ordered_json document = {{"trace", report.trace},
                                 {"network", report.network},
                                 {"gradients", report.layers.size()},
                                 {"megabytes", megabytes(report)},
                                 {"compute_ms", compute_ms(report)},
                                 {"slow_rank", json_of(report.ranking.slow_rank)},
                                 {"compressors", std::move(compressors)},
                                 {"optimizer", or_null(report.ranking.optimizer)},
                                 {"ranking", json_of(report.ranking)},
                                 {"advice",
                                  {{"text", advice.text},
                                   {"sync", or_null(report.ranking.sync)},
                                   {"compressor", advice.compressor},
                                   {"settings", advice.settings},
                                   {"step_ms", advice.step_ms},
                                   {"dense_ms", advice.dense_ms}}}};
  print("{}\n", document.dump(2, ' ', false, ordered_json::error_handler_t::replace));
}

}  // namespace tersum::tools
