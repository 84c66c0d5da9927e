// tersum-bench: what each component costs by itself.
//
// Everything is measured once in each of several rounds, a copy of the gradient, too. So what
// disturbs the machine for a while disturbs all alike. Results are medians over the rounds.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <map>

#include "components/component.hpp"
#include "json_file.hpp"
#include "load_compressors.hpp"
#include "src/tools/print.hpp"
#include "tersum/version.hpp"

namespace tersum::bench {
namespace {

constexpr const char* kCopy = "memory/copy/fp32";

/// One benchmark.
struct Result {
  std::vector<double> us;  ///< by round; for one gradient, item or join
  bool on_gradient = false;
};

/// Keeps what Google Benchmark measures.
class Results final : public benchmark::BenchmarkReporter {
 public:
  std::vector<std::string> names;  ///< in their order
  std::map<std::string, Result> by_name;

  bool ReportContext(const Context&) override { return true; }
  void ReportRuns(const std::vector<Run>& runs) override {
    for (const Run& run : runs) {
      const std::string& name = run.run_name.function_name;
      if (!by_name.contains(name)) names.push_back(name);
      Result& result = by_name[name];
      result.on_gradient = run.counters.contains("bytes_per_second");
      // The thread's own time, unless others work for it.
      const bool alone = run.run_name.time_type.empty();
      const double seconds = alone ? run.cpu_accumulated_time : run.real_accumulated_time;
      const auto items = run.counters.find("items_per_second");
      result.us.push_back(1e6 * (items == run.counters.end()
                                     ? seconds / static_cast<double>(run.iterations)
                                     : 1 / items->second.value));
    }
  }
};

/// The value below which a part of them are.
double quantile(std::vector<double> values, double part) {
  std::sort(values.begin(), values.end());
  return values[static_cast<std::size_t>(part * static_cast<double>(values.size() - 1) + 0.5)];
}

std::string machine() {
  std::string processor = "unknown processor";
  std::ifstream file("/proc/cpuinfo");
  for (std::string line; std::getline(file, line);) {
    if (line.starts_with("model name")) processor = line.substr(line.find(':') + 2);
  }
  return processor + ", " + std::to_string(benchmark::CPUInfo::Get().num_cpus) + " cores";
}

/// Prints a table, and returns its rows.
nlohmann::ordered_json report(const Results& results) {
  const std::vector<double>& copies = results.by_name.at(kCopy).us;
  auto rows = nlohmann::ordered_json::array();
  tools::print("{:<48} {:>12} {:>7} {:>8}\n", "", "us", "noise", "copies");
  for (const std::string& name : results.names) {
    const Result& result = results.by_name.at(name);
    const double us = quantile(result.us, 0.5);
    const double noise = (quantile(result.us, 0.75) - quantile(result.us, 0.25)) / us;
    rows.push_back({{"name", name}, {"us", us}, {"noise", noise}});
    tools::print("{:<48} {:>12.3f} {:>6.1f}%", name, us, noise * 100);
    if (result.on_gradient) {
      std::vector<double> ratios;  // to the copy in the same round
      for (std::size_t i = 0; i < copies.size(); ++i) ratios.push_back(result.us[i] / copies[i]);
      rows.back()["copies"] = quantile(ratios, 0.5);
      tools::print(" {:>8.2f}", quantile(ratios, 0.5));
    }
    tools::print("\n");
  }
  return rows;
}

int run(int count, char** arguments) {
  std::string filter = ".", load, json, seconds = "0.02";
  int rounds = 9;
  CLI::App app("Measures what single components of Tersum cost, beside a copy of a gradient.",
               "tersum-bench");
  app.add_option("filter", filter, "regular expression: only benchmarks with such names");
  app.add_option("--rounds", rounds, "how often everything is measured")
      ->check(CLI::Range(1, 1000))
      ->capture_default_str();
  app.add_option("--seconds", seconds, "least time for one benchmark in one round")
      ->check(CLI::PositiveNumber)
      ->capture_default_str();
  app.add_option("--load", load, "shared library with compressors from outside");
  app.add_option("--json", json, "file for the results");
  CLI11_PARSE(app, count, arguments);
  std::string minimum = "--benchmark_min_time=" + seconds;
  char* flags[] = {arguments[0], minimum.data(), nullptr};
  int flag_count = 2;
  benchmark::Initialize(&flag_count, flags);
  if (!load.empty()) load_compressors(load);

  add(kCopy, [] {
    return [copy = gradient()]() mutable {
      std::memcpy(copy.data(), gradient().data(), kGradientBytes);
    };
  });
  add_compressors();
  add_reductions();
  add_changes();
  add_exchange();
  add_scheduler();
  add_matcher();
  add_join();

  Results results;
  for (int round = 1; round <= rounds; ++round) {
    std::fprintf(stderr, "Round %d of %d\n", round, rounds);
    benchmark::RunSpecifiedBenchmarks(&results, std::string(kCopy) + "|" + filter);
  }
  const auto rows = report(results);
  if (json.empty()) return 0;
  write_json(json, {{"tool", "tersum-bench"},
                    {"version", version()},
                    {"machine", machine()},
                    {"load", benchmark::CPUInfo::Get().load_avg},  // before the run
                    {"rounds", rounds},
                    {"gradient_bytes", kGradientBytes},
                    {"rows", rows}});
  return 0;
}

}  // namespace
}  // namespace tersum::bench

int main(int count, char** arguments) {
  try {
    return tersum::bench::run(count, arguments);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "tersum-bench: %s\n", error.what());
    return 1;
  }
}
