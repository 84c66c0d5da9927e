// tersum-plan: what compression and schedules would do for a training step, before anybody trains.
#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <filesystem>

#include "src/base/config.hpp"
#include "src/planner/assumed_cost.hpp"
#include "src/tools/plan/candidates.hpp"
#include "src/tools/plan/chart.hpp"
#include "src/tools/plan/replay.hpp"
#include "src/tools/plan/report.hpp"
#include "src/tools/plan/sync_forecast.hpp"
#include "src/tools/standard_streams.hpp"
#include "tersum/compressor.hpp"

namespace tersum::tools {
namespace {

using namespace planner;  // NOLINT: this program is its front end

struct Options {
  std::string trace, svg;
  Wishes wishes;
  double compute_ms = 0, start_up_us = -1;
  Network network{.ranks = 0};
  bool json = false, replay = false, measure = false;
};

std::chrono::nanoseconds nanoseconds_of(double value, double unit_ns) {
  return std::chrono::nanoseconds(static_cast<std::chrono::nanoseconds::rep>(value * unit_ns));
}

/// CLI::Range lets NaN pass.
CLI::Validator between(double least, double most) {
  const CLI::Validator is_number(
      [](const std::string& text) -> std::string {
        return std::isnan(std::strtod(text.c_str(), nullptr)) ? text + " is no number" : "";
      },
      "");
  return CLI::Range(least, most) & is_number;
}

/// An exit code, or -1 to go on.
int parse(int count, char** arguments, Options& options) {
  CLI::App app(
      "Predicts the time of a training step for compressors, schedules and sync(), and says what "
      "reaches the loss of dense training soonest.");
  app.add_option("trace", options.trace,
                 "what TERSUM_TRACE has recorded (directory or file), or a table (CSV)")
      ->required();
  app.add_option("--optimizer", options.wishes.optimizer,
                 "sgd, adamw, muon or other. Without it, only what trains with both SGD and AdamW "
                 "is advised");
  app.add_option("-c,--compressors", options.wishes.compressors,
                 "specs to compare with 'none', separated by ';', the mildest first. These may be "
                 "advised without evidence")
      ->delimiter(';')
      ->allow_extra_args(false);
  app.add_option("--sync", options.wishes.syncs,
                 "the same for a spec of sync(), in place of its presets; repeatable. 'none' "
                 "weighs none")
      ->allow_extra_args(false);
  app.add_option("--evidence", options.wishes.evidence,
                 "results of your own trainings (CSV) in place of the built-in ones; repeatable")
      ->allow_extra_args(false);
  auto* gbit = app.add_option("--gbit", options.network.gbit, "rate of each rank's link in Gbit/s")
                   ->check(between(1e-6, 1e6));
  app.add_option("--ranks", options.network.ranks, "number of ranks on that network")
      ->check(CLI::Range(2, 1'000'000))
      ->needs(gbit);
  app.add_option("--start-up-us", options.start_up_us,
                 "microseconds that the smallest exchange takes there (default: 100)")
      ->check(between(0.0, 1e9))
      ->needs(gbit);
  app.add_flag("--gpu", options.network.on_gpus,
               "gradients are on GPUs, where compression takes next to no time")
      ->needs(gbit);
  app.add_flag("--measure", options.measure,
               "time compression and start-ups on this machine, not assume those of a 2 GHz core; "
               "predictions then vary from run to run")
      ->needs(gbit);
  app.add_option("--compute-ms", options.compute_ms,
                 "milliseconds of forward and backward pass, to which the trace is stretched")
      ->check(between(1e-6, 1e9));
  app.add_flag("--replay", options.replay,
               "also exchange such gradients between these ranks, and say what a step took")
      ->excludes(gbit);
  app.add_flag("--json", options.json, "print one JSON document");
  app.add_option("--svg", options.svg, "file for a picture");
  app.footer(
      "The network is measured between the ranks that run this program, in a few seconds:\n"
      "  tersum-run -n 4 -- tersum-plan timeline       (or mpirun, torchrun, srun)\n"
      "or given, and then one process is enough:\n"
      "  tersum-plan timeline --ranks 16 --gbit 10 --optimizer adamw");
  try {
    app.parse(count, arguments);
  } catch (const CLI::ParseError& error) {
    return app.exit(error) == 0 ? 0 : 2;
  }
  return -1;
}

std::string describe(const Network& network) {
  return fmt::format("{} ranks, {:g} Gbit/s{}", network.ranks, network.gbit,
                     network.on_gpus ? ", gradients on GPUs" : "");
}

std::string describe(int ranks, const scheduler::LinkCost& dense) {
  return fmt::format("{} ranks, measured: {:.3g} ms and {:.3g} ns a byte", ranks,
                     in_milliseconds(dense.alpha), dense.beta_ns_per_byte);
}

/// The candidates' compressors, and then those that only plans for sync() have.
std::vector<std::string> specs_of(const Shortlist& list, const Config& config) {
  std::vector<std::string> specs, complete;
  for (const Candidate& candidate : list.candidates) {
    if (candidate.kind == MethodKind::Compressor) {
      specs.push_back(candidate.spec);
      complete.push_back(make_compressor(candidate.spec)->spec());
      continue;
    }
    for (const std::string& spec : compressors_of(candidate.spec, config)) {
      if (std::ranges::count(complete, spec) > 0) continue;
      specs.push_back(spec);
      complete.push_back(spec);
    }
  }
  return specs;
}

/// Enters the times of plans for sync(). Some of them encode on CPUs wherever the model is.
void time_syncs(Shortlist& list, const std::vector<TracedGradient>& gradients,
                const std::vector<ExchangeCost>& costs, const std::vector<ExchangeCost>& on_cpus,
                const Config& config, bool on_gpus) {
  for (Candidate& candidate : list.candidates) {
    if (candidate.kind != MethodKind::Sync) continue;
    const SyncPlan plan(candidate.spec);
    const SyncForecast made = forecast_sync(
        plan, gradients, plan.offload == SyncOffload::All ? on_cpus : costs, config, on_gpus);
    candidate.step_ms = made.step_ms;
    candidate.sent_ratio = made.sent_ratio;
  }
}

/// Between the ranks of this job, or those inside this process if a network is given.
std::vector<ExchangeCost> measure(const Communicator& communicator, const Options& options,
                                  const std::vector<std::string>& specs, const Probe& probe) {
  const int ranks = communicator.size();
  if (ranks == 1 && options.network.gbit == 0)
    throw Error(Code::InvalidArgument,
                "there is one rank, so there is no network to measure: give --ranks and --gbit, or "
                "start this program on all ranks");
  if (ranks == 1) return measure_here(communicator.config(), specs);
  return measure_exchanges(communicator, specs, probe);
}

/// The forecast for the last of `costs`, and what its steps really take.
Forecast replay_last(const Communicator& communicator, const std::vector<TracedGradient>& gradients,
                     const Config& config, std::vector<ExchangeCost> costs) {
  if (costs.size() > 2) costs = {costs.front(), costs.back()};
  Forecast last = forecast(layers_of(gradients), costs, config).back();
  const std::string& spec = last.cost.compressor;
  last.replayed_ms = replay_ms(communicator, gradients, spec, last.barrier.options);
  last.replayed_by_layer_ms = replay_ms(communicator, gradients, spec, last.by_layer.options);
  return last;
}

/// All ranks take part; rank 0 prints.
void run(const Options& options) {
  Shortlist list = shortlist(options.wishes);
  const auto compressors =
      std::ranges::count(list.candidates, MethodKind::Compressor, &Candidate::kind);
  Config config = Config::from_environment();
  const std::vector<std::string> specs = specs_of(list, config);
  config.trace.clear();
  config.log = "error";  // one rank alone is no mistake here
  const Communicator communicator = Communicator::connect(config);
  const bool speaks = communicator.rank() == 0;
  std::vector<TracedGradient> gradients;
  SlowestRank slowest;
  if (speaks || options.replay) {
    std::optional<std::chrono::nanoseconds> compute;
    if (options.compute_ms > 0) compute = nanoseconds_of(options.compute_ms, 1e6);
    std::string remark;
    gradients = read_trace(options.trace, compute, &slowest, &remark);
    if (speaks && !remark.empty()) std::fprintf(stderr, "tersum-plan: %s\n", remark.c_str());
  }
  std::size_t bytes = 0;
  for (const TracedGradient& gradient : gradients) bytes += gradient.count * sizeof(float);
  config = with_slice_sizes(
      config, bytes, options.network.ranks > 0 ? options.network.ranks : communicator.size());
  // Each replay follows its measurement at once: a shared machine is not equally fast for long.
  std::vector<Forecast> replayed;
  Probe probe;
  if (options.replay)
    probe.after_each = [&](const std::vector<ExchangeCost>& known) {
      if (std::ssize(known) > compressors) return;
      replayed.push_back(replay_last(communicator, gradients, config, known));
    };
  const bool assumes = options.network.gbit > 0 && !options.measure;
  if (assumes && !speaks) return;
  std::vector<ExchangeCost> costs =
      assumes ? planner::assumed_costs(config, specs) : measure(communicator, options, specs, probe);
  if (gradients.empty()) return;

  Report report{.trace = std::filesystem::path(options.trace).filename().string(),
                .layers = layers_of(gradients)};
  const int ranks = std::max(communicator.size(), 2);
  std::vector<ExchangeCost> on_cpus = costs;
  if (options.network.gbit > 0) {
    Network network = options.network;
    if (network.ranks == 0) network.ranks = ranks;
    if (options.start_up_us >= 0) network.start_up = nanoseconds_of(options.start_up_us, 1e3);
    for (ExchangeCost& cost : costs) cost = on_network(cost, assumes ? 2 : ranks, network);
    report.network = describe(network);
    if (assumes && !network.on_gpus) report.network += ", assumed CPU speed (see --measure)";
    network.on_gpus = false;
    for (ExchangeCost& cost : on_cpus) cost = on_network(cost, assumes ? 2 : ranks, network);
  } else {
    report.network = describe(ranks, costs.front().link);
  }
  const std::vector<ExchangeCost> compared(costs.begin(), costs.begin() + compressors);
  report.forecasts = options.replay ? replayed : forecast(report.layers, compared, config);
  time_syncs(list, gradients, costs, on_cpus, config, options.network.on_gpus);
  report.ranking = rank_methods(list.candidates, report.forecasts, list.optimizer, config, slowest);
  if (!speaks) return;
  for (const std::string& row : list.left_out)
    std::fprintf(stderr, "tersum-plan: left out of the evidence: %s\n", row.c_str());
  options.json ? print_json(report) : print_text(report);
  if (!options.svg.empty()) write_chart(report, options.svg);
}

}  // namespace
}  // namespace tersum::tools

int main(int count, char** arguments) {
  tersum::tools::open_standard_streams();
  tersum::tools::Options options;
  int code = tersum::tools::parse(count, arguments, options);
  if (code < 0) {
    code = 0;
    try {
      tersum::tools::run(options);
    } catch (const std::exception& error) {
      std::fprintf(stderr, "tersum-plan: %s\n", error.what());
      code = 1;
    }
  }
  return tersum::tools::exit_code_after_output("tersum-plan", code);
}
