// tersum-plan: names the bottleneck of a training step, and predicts what other settings gain.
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
#include "src/tools/plan/job_advice.hpp"
#include "src/tools/plan/replay.hpp"
#include "src/tools/plan/report.hpp"
#include "src/tools/plan/sync_forecast.hpp"
#include "src/tools/plan/wording.hpp"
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
  bool json = false, replay = false, measure = false, schedules = false;
};

std::chrono::nanoseconds nanoseconds_of(double value, double unit_ns) {
  return std::chrono::nanoseconds(static_cast<std::chrono::nanoseconds::rep>(value * unit_ns));
}

/// CLI::Range lets NaN pass.
CLI::Validator between(double least, double most) {
  const CLI::Validator is_number(
      [](const std::string& text) -> std::string {
        return std::isnan(std::strtod(text.c_str(), nullptr)) ? text + " is not a number" : "";
      },
      "");
  return CLI::Range(least, most) & is_number;
}

/// An exit code, or -1 to go on.
int parse(int count, char** arguments, Options& options) {
  CLI::App app(
      "Names the bottleneck of a training job, predicts its step time on a network, and advises "
      "the settings that reach the loss of uncompressed training soonest.");
  app.add_option("trace", options.trace,
                 "a timeline recorded with TERSUM_TRACE (directory or file), or a table (CSV)")
      ->required();
  app.add_option("--optimizer", options.wishes.optimizer,
                 "sgd, adamw, muon or other. By default, a method is advised only if it trains "
                 "with both SGD and AdamW");
  app.add_option("-c,--compressors", options.wishes.compressors,
                 "compressors to compare, separated by ';', with the most accurate first. They "
                 "may be advised without evidence")
      ->delimiter(';')
      ->allow_extra_args(false);
  app.add_option("--sync", options.wishes.syncs,
                 "a sync method to compare instead of the presets, or 'none'; repeatable")
      ->allow_extra_args(false);
  app.add_option("--evidence", options.wishes.evidence,
                 "results of your own runs (CSV), which replace the built-in ones; repeatable")
      ->allow_extra_args(false);
  auto* gbit = app.add_option("--gbit", options.network.gbit, "bandwidth of each link in Gbit/s")
                   ->check(between(1e-6, 1e6));
  app.add_option("--ranks", options.network.ranks,
                 "number of ranks with their own link; ranks that share a host count as one")
      ->check(CLI::Range(2, 1'000'000))
      ->needs(gbit);
  app.add_option("--start-up-us", options.start_up_us,
                 "latency of the smallest exchange in microseconds (default: 100)")
      ->check(between(0.0, 1e9))
      ->needs(gbit);
  app.add_flag("--gpu", options.network.on_gpus,
               "the gradients are on GPUs, where compression takes almost no time");
  app.add_flag("--measure", options.measure,
               "measure compression and latency on this machine instead of assuming a 2 GHz "
               "core; the predictions then vary between runs")
      ->needs(gbit);
  app.add_option("--compute-ms", options.compute_ms,
                 "compute time of a step in milliseconds, which replaces that of the trace")
      ->check(between(1e-6, 1e9));
  app.add_flag("--replay", options.replay,
               "also exchange the gradients of one backward pass between the ranks, and print "
               "the measured times")
      ->excludes(gbit);
  app.add_flag("--schedules", options.schedules,
               "also print the step time of each schedule, and the ranking of all methods");
  app.add_flag("--json", options.json, "print one JSON document");
  app.add_option("--svg", options.svg, "write a chart to this file");
  app.footer(
      "For advice on a recorded job and the network that it ran on:\n"
      "  tersum-plan timeline --optimizer adamw\n"
      "To describe another network:\n"
      "  tersum-plan timeline --ranks 16 --gbit 10 --optimizer adamw\n"
      "To measure the network, start the planner on your hosts:\n"
      "  tersum-run -n 4 -- tersum-plan timeline       (or mpirun, torchrun, srun)");
  try {
    app.parse(count, arguments);
  } catch (const CLI::ParseError& error) {
    return app.exit(error) == 0 ? 0 : 2;
  }
  return -1;
}

std::string describe(const Network& network, bool assumes_cpu, const char* unit) {
  return fmt::format("{} {} at {:g} Gbit/s{}", network.ranks, unit, network.gbit,
                     network.on_gpus ? " with GPUs"
                     : assumes_cpu   ? " with an assumed CPU speed"
                                     : "");
}

std::string describe(int ranks, const ExchangeCost& dense) {
  return fmt::format("{} ranks at a measured {:.3g} Gbit/s and {:.3g} ms of latency", ranks,
                     8 * dense.sent_ratio / dense.link.beta_ns_per_byte,
                     in_milliseconds(dense.link.alpha));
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

/// Between the ranks of this job, or those inside this process if a network is given.
std::vector<ExchangeCost> measure(const Communicator& communicator, const Options& options,
                                  const std::vector<std::string>& specs, const Probe& probe) {
  const int ranks = communicator.size();
  if (ranks == 1 && options.network.gbit == 0)
    throw Error(Code::InvalidArgument,
                "one rank cannot measure a network: pass --ranks and --gbit, or start the planner "
                "on all ranks");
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

/// Returns rank 0's text on all ranks. Collective.
std::string from_rank_0(Communicator communicator, std::string text) {
  std::uint64_t size = text.size();
  communicator.broadcast(&size, sizeof(size), DType::UInt8, 0).wait();
  text.resize(size);
  if (size > 0) communicator.broadcast(text.data(), size, DType::UInt8, 0).wait();
  return text;
}

/// What a plan is made from.
struct Inputs {
  std::vector<TracedGradient> gradients;
  TraceFacts facts;
  Shortlist list;
  Config config;
  /// The costs of the list's compressors, and then of those that only its sync methods use.
  std::vector<ExchangeCost> costs;
  int cost_ranks = 2;       ///< between which the costs hold
  bool is_assumed = false;  ///< The costs are those of a reference CPU.
  std::vector<Forecast> replayed;

  std::ptrdiff_t compressors() const {
    return std::ranges::count(list.candidates, MethodKind::Compressor, &Candidate::kind);
  }
};

/// Returns the described network, or the measured one with a bandwidth of 0.
Network network_of(const Options& options, int default_ranks) {
  Network network = options.network;
  if (network.ranks == 0) network.ranks = default_ranks;
  if (options.start_up_us >= 0) network.start_up = nanoseconds_of(options.start_up_us, 1e3);
  return network;
}

std::vector<ExchangeCost> costs_on(const Network& network, const Inputs& inputs) {
  std::vector<ExchangeCost> costs = inputs.costs;
  if (network.gbit == 0) return costs;
  for (ExchangeCost& cost : costs) cost = on_network(cost, inputs.cost_ranks, network);
  return costs;
}

/// Enters the times of the sync methods. Some of them encode on CPUs wherever the model is.
void time_syncs(Inputs& inputs, const std::vector<TracedGradient>& gradients,
                const Network& network) {
  Network on_cpus = network;
  on_cpus.on_gpus = false;
  for (Candidate& candidate : inputs.list.candidates) {
    if (candidate.kind != MethodKind::Sync) continue;
    const SyncPlan plan(candidate.spec);
    const SyncForecast made = forecast_sync(
        plan, gradients, costs_on(plan.offload == SyncOffload::All ? on_cpus : network, inputs),
        inputs.config, network.on_gpus);
    candidate.step_ms = made.step_ms;
    candidate.sent_ratio = made.sent_ratio;
  }
}

/// Plans for a step that is one forward and one backward pass of an uncompressed job.
void plan_pass(Report& report, Inputs& inputs, const Options& options) {
  const Network network = network_of(options, inputs.cost_ranks);
  report.network = network.gbit == 0 ? describe(network.ranks, inputs.costs.front())
                                     : describe(network, inputs.is_assumed, "ranks");
  std::vector<ExchangeCost> costs = costs_on(network, inputs);
  costs.resize(static_cast<std::size_t>(inputs.compressors()));
  report.forecasts =
      options.replay ? inputs.replayed : forecast(report.layers, costs, inputs.config);
  time_syncs(inputs, inputs.gradients, network);
  report.ranking = rank_methods(inputs.list.candidates, report.forecasts, inputs.list.optimizer,
                                inputs.config, {.slowest = inputs.facts.slowest});
}

/// Plans for the optimizer steps of a recorded job.
void plan_job(Report& report, Inputs& inputs, const RecordedJob& recorded, const Options& options) {
  JobModel model(recorded, inputs.gradients, inputs.costs, inputs.cost_ranks, inputs.config);
  const bool is_fitted = inputs.is_assumed && options.network.gbit == 0;
  // The recording overrules the assumed CPU speed.
  const bool is_fast = inputs.is_assumed && model.outruns_cpu();
  if (is_fitted) {
    report.network = "the recorded network";
    if (model.fit_network(options.network.on_gpus || is_fast))
      report.network += fmt::format(", fitted as {:.3g} Gbit/s", model.network().gbit);
  } else {
    const bool is_measured = options.network.gbit == 0;
    Network network =
        network_of(options, is_measured ? inputs.cost_ranks : std::max(2, recorded.links()));
    report.network = is_measured ? describe(network.ranks, inputs.costs.front())
                                 : describe(network, inputs.is_assumed && !is_fast,
                                            recorded.is_by_host() ? "hosts" : "ranks");
    network.on_gpus = network.on_gpus || is_fast;
    model.set_network(network);
  }
  if (options.compute_ms > 0) model.set_compute_ms(options.compute_ms);
  time_syncs(inputs, model.pass({.sends_once = true}), model.network());
  const JobReport job{.recorded = recorded,
                      .is_on_recorded_network = is_fitted && options.compute_ms == 0,
                      .changes = lossless_changes(model, is_fitted, options.network.on_gpus)};
  advise_job(report, model, job, inputs.list, inputs.config);
}

void plan_and_print(const Options& options, Inputs inputs) {
  Report report{.trace = std::filesystem::path(options.trace).filename().string(),
                .layers = layers_of(inputs.gradients),
                .on_gpus = options.network.on_gpus};
  if (inputs.facts.job && !options.replay) {
    plan_job(report, inputs, *inputs.facts.job, options);
  } else {
    plan_pass(report, inputs, options);
  }
  write_advice(report, inputs.config);
  for (const std::string& row : inputs.list.left_out)
    std::fprintf(stderr, "tersum-plan: omitted from the evidence: %s\n", row.c_str());
  options.json ? print_json(report) : print_text(report, options.schedules || options.replay);
  if (!options.svg.empty()) write_chart(report, options.svg);
}

/// All ranks take part; rank 0 prints.
void run(const Options& options) {
  Inputs inputs{.gradients = {},
                .facts = {},
                .list = shortlist(options.wishes),
                .config = Config::from_environment(),
                .costs = {},
                .replayed = {}};
  Config& config = inputs.config;
  config.trace.clear();
  config.log = "error";  // one rank alone is no mistake here
  const Communicator communicator = Communicator::connect(config);
  const bool speaks = communicator.rank() == 0;
  if (speaks || options.replay) {
    std::optional<std::chrono::nanoseconds> compute;
    if (options.compute_ms > 0) compute = nanoseconds_of(options.compute_ms, 1e6);
    inputs.gradients = read_trace(options.trace, compute, &inputs.facts);
    if (speaks && !inputs.facts.remark.empty())
      std::fprintf(stderr, "tersum-plan: %s\n", inputs.facts.remark.c_str());
  }
  const std::optional<RecordedJob>& job = inputs.facts.job;
  const bool is_fitted = job && communicator.size() == 1 && !options.replay;
  inputs.is_assumed = options.network.gbit > 0 ? !options.measure : is_fitted;
  if (inputs.is_assumed && !speaks) return;
  if (options.network.on_gpus && options.network.gbit == 0 && !is_fitted)
    throw Error(Code::InvalidArgument,
                "--gpu needs --gbit, because the planner measures a network only with CPUs");

  std::string current =
      job && !compressor_of(job->settings).empty() ? job->settings.compressor : "";
  if (!inputs.is_assumed) current = from_rank_0(communicator, current);
  if (!current.empty()) inputs.list = shortlist(options.wishes, current);
  const std::vector<std::string> specs = specs_of(inputs.list, config);

  std::size_t bytes = 0;
  for (const TracedGradient& gradient : inputs.gradients) bytes += gradient.count * sizeof(float);
  config = with_slice_sizes(
      config, bytes, options.network.ranks > 0 ? options.network.ranks : communicator.size());
  // Each replay follows its measurement at once: a shared machine is not equally fast for long.
  Probe probe;
  if (options.replay)
    probe.after_each = [&](const std::vector<ExchangeCost>& known) {
      if (std::ssize(known) > inputs.compressors()) return;
      inputs.replayed.push_back(replay_last(communicator, inputs.gradients, config, known));
    };
  inputs.costs = inputs.is_assumed ? planner::assumed_costs(config, specs)
                                   : measure(communicator, options, specs, probe);
  if (!inputs.is_assumed) inputs.cost_ranks = std::max(communicator.size(), 2);
  if (speaks) plan_and_print(options, std::move(inputs));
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
