// tersum-info: what this build is, what this machine offers, and every setting with its value and
// origin. One document is gathered and then printed as text, JSON or Markdown.
#include <hwy/targets.h>

#include <CLI/CLI.hpp>
#include <cstdio>
#include <exception>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <set>
#include <string>
#include <thread>

#if TERSUM_BUILD_CUDA
#include "cuda/collectives/peer_limit.hpp"
#include "cuda/core/device.hpp"
#endif
#include "compressors/spec.hpp"
#include "compressors/wire/wire_ids.hpp"
#include "src/base/algorithm.hpp"
#include "src/base/config.hpp"
#include "src/base/setting_kinds.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/session/package_variables.hpp"
#include "src/sync/plan.hpp"
#include "src/tools/print.hpp"
#include "src/tools/standard_streams.hpp"
#include "tersum/compressor.hpp"
#include "tersum/config.hpp"
#include "tersum/version.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/launch.hpp"
#include "transport/router.hpp"
#include "transport/ucx/rdma_ports.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace {

using nlohmann::ordered_json;
using tersum::Aggregation;
using tersum::Bias;
using tersum::tools::print;

ordered_json build_facts() {
  return {{"version", tersum::version()},        {"compiler", TERSUM_BUILD_COMPILER},
          {"type", TERSUM_BUILD_TYPE},           {"flags", TERSUM_BUILD_FLAGS},
          {"sanitizer", TERSUM_BUILD_SANITIZER}, {"cuda", TERSUM_BUILD_CUDA != 0}};
}

ordered_json cpu_facts() {
  ordered_json targets = ordered_json::array();
  // One bit a target; the lowest is the best.
  for (std::int64_t rest = hwy::SupportedTargets() & ~(HWY_DISABLED_TARGETS); rest != 0;
       rest &= rest - 1) {
    targets.push_back(hwy::TargetName(rest & -rest));
  }
  return {{"cores", std::thread::hardware_concurrency()}, {"simd_targets", targets}};
}

ordered_json interface_facts() {
  ordered_json interfaces = ordered_json::array();
  try {
    for (const auto& own : tersum::transport::control::own_addresses()) {
      interfaces.push_back({{"name", own.interface},
                            {"address", own.address.to_string()},
                            {"up", own.is_up},
                            {"loopback", own.is_loopback}});
    }
  } catch (const tersum::Error&) {  // NOLINT(bugprone-empty-catch): the rest is still shown
  }
  return interfaces;
}

/// GPUs, and what stands in the way of using them.
ordered_json device_facts() {
  ordered_json devices = ordered_json::array();
#if TERSUM_BUILD_CUDA
  const std::string driver = tersum::gpu::driver_version();
  try {
    for (const tersum::gpu::Device& device : tersum::gpu::devices()) {
      const std::string compute = std::to_string(device.major) + "." + std::to_string(device.minor);
      devices.push_back({{"index", device.index},
                         {"name", device.name},
                         {"memory_bytes", device.memory_bytes},
                         {"compute", compute},
                         {"multiprocessors", device.multiprocessors},
                         {"peers", device.peers},
                         {"notes", tersum::gpu::Installation::of(device.index).shortcomings()}});
    }
  } catch (const tersum::Error& error) {
    return {{"note", error.what()}, {"list", devices}};
  }
  std::string note = "CUDA " + tersum::gpu::runtime_version() + ", " +
                     (driver.empty() ? "no driver" : "driver for " + driver) + ", code for";
  for (const int built : tersum::gpu::built_capabilities())
    note += " " + std::to_string(built / 10) + "." + std::to_string(built % 10);
  if (devices.empty()) note += "; " + tersum::gpu::why_no_device();
  return {{"note", note}, {"list", devices}};
#else
  return {{"note",
           "this build is without CUDA; for GPUs install a CUDA toolkit of 12.5 or newer, and "
           "build again with -DTERSUM_CUDA=ON"},
          {"list", devices}};
#endif
}

ordered_json ucx_facts(const tersum::Config& config) {
  ordered_json facts = {{"version", tersum::transport::ucx_version()},
                        {"transports", tersum::transport::ucx_transports()}};
  try {
    // If TERSUM_DEVICE_STAGING lets them.
    facts["device_memory"] =
        tersum::transport::ucx_lanes({"auto", config.interface, {}, true}).device_memory;
  } catch (const tersum::Error& error) {
    facts["note"] = error.what();
  }
  return facts;
}

/// How messages of ranks with these settings would travel.
ordered_json route_facts(const tersum::Config& config) {
  try {
    const std::string root =
        config.root.empty() ? "" : tersum::transport::parse_endpoint(config.root).first;
    const auto lanes =
        tersum::transport::lanes(tersum::transport_options(config, root, "this host"));
    const std::string emulated = config.emulate.empty() ? "" : ", emulated: " + config.emulate;
    return {{"inside_host", lanes.inside_host},
            {"between_hosts", lanes.between_hosts + emulated},
            {"why", lanes.why}};
  } catch (const tersum::Error& error) {
    return {{"note", error.what()}};
  }
}

/// How all-reduces in host memory go, by size and number of ranks.
ordered_json algorithm_facts(const tersum::Config& config) {
  ordered_json facts;
  for (const int ranks : {2, 4, 16})
    facts[std::to_string(ranks) + " ranks"] =
        tersum::runtime::describe_algorithms(config.algorithm, ranks);
  facts["2 hosts with 4 ranks each"] =
      tersum::runtime::describe_algorithms(config.algorithm, 8, true);
  return facts;
}

/// Only a job can test peer access, because that needs a context on each GPU.
std::string route_between_gpus([[maybe_unused]] std::size_t gpus) {
  std::string where = "where CUDA offers it and the test at a job's start passes";
#if TERSUM_BUILD_CUDA
  using tersum::gpu::PeerDistance;
  const auto limit = tersum::gpu::PeerLimit::of_nccl(gpus);
  if (limit.farthest == PeerDistance::SameGpu)
    return "through host memory, because of " + limit.setting;
  if (limit.farthest != PeerDistance::System) where += ", within " + limit.setting;
#endif
  return "by peer access " + where + "; else through host memory, with a warning";
}

/// How tensors in GPU memory travel, as src/device chooses it.
ordered_json device_routes(const tersum::Config& config, const ordered_json& ucx,
                           const ordered_json& routes, std::size_t gpus) {
  const std::string network = routes.value("between_hosts", "");
  const bool has_gpudirect = tersum::transport::rdma_reaches_gpus() && !network.empty() &&
                             !network.starts_with("tcp/") && ucx.value("device_memory", false);
  const bool as_it_is = config.device_staging == "ucx";
  std::string between = as_it_is ? "given to UCX, over " : "through pinned memory, over ";
  between += network.empty() ? "no network" : network;
  if (!as_it_is && has_gpudirect) between += "; TERSUM_DEVICE_STAGING=ucx would use GPUDirect RDMA";
  if (as_it_is && !ucx.value("device_memory", false)) between = "not: this UCX is without CUDA";
  return {{"inside_host", route_between_gpus(gpus)}, {"between_hosts", between}};
}

const char* name_of(Bias bias) {
  switch (bias) {
    case Bias::Unbiased:
      return "unbiased";
    case Bias::Contractive:
      return "contractive";
    case Bias::Neither:
      return "neither";
  }
  return "unknown";
}

const char* name_of(Aggregation aggregation) {
  switch (aggregation) {
    case Aggregation::Linear:
      return "linear";
    case Aggregation::Recompress:
      return "recompress";
    case Aggregation::SparseMerge:
      return "sparse-merge";
    case Aggregation::Rounds:
      return "rounds";
  }
  return "unknown";
}

ordered_json compressor_facts() {
  ordered_json compressors = ordered_json::array();
  for (const tersum::CompressorEntry& entry : tersum::compressor_entries()) {
    ordered_json facts = {{"name", entry.name},
                          {"wire_id", entry.wire_id},
                          {"help", entry.help},
                          {"needs", tersum::compressors::needs_of(entry.name)}};
    try {
      const auto compressor = tersum::make_compressor(entry.name);
      const tersum::CompressorTraits& traits = compressor->traits();
      facts["default"] = compressor->spec();
      facts["bias"] = name_of(traits.bias);
      facts["aggregation"] = name_of(traits.aggregation);
      facts["randomised"] = traits.randomised;
      facts["sparse"] = traits.sparse;
      facts["fixed_size"] = traits.fixed_size;
      facts["block_count"] = traits.block_count;
      facts["gpu_form"] = tersum::runtime::has_device_form(*compressor);
    } catch (const tersum::Error& error) {  // a method that has no defaults for its parameters
      facts["note"] = error.what();
    }
    compressors.push_back(std::move(facts));
  }
  return compressors;
}

ordered_json preset_facts(const std::vector<tersum::compressors::Preset>& all) {
  ordered_json presets = ordered_json::array();
  for (const auto& [name, spec, help] : all)
    presets.push_back({{"name", name}, {"spec", spec}, {"help", help}});
  return presets;
}

ordered_json setting_facts(const tersum::Config& config,
                           const tersum::SettingsEnvironment& environment) {
  ordered_json settings = ordered_json::array();
  for (const tersum::Setting& setting : tersum::settings()) {
    const tersum::SettingValue value = tersum::setting_value(config, setting.variable, environment);
    settings.push_back({{"variable", setting.variable},
                        {"value", value.value},
                        {"origin", value.origin},
                        {"type", setting.type},
                        {"allowed", setting.allowed},
                        {"default", setting.default_value},
                        {"must_agree", setting.must_agree},
                        {"help", setting.help}});
  }
  return settings;
}

ordered_json package_facts(const tersum::SettingsEnvironment& environment) {
  ordered_json variables = ordered_json::array();
  for (const auto& [variable, value, help] : tersum::package_variables(environment)) {
    variables.push_back({{"variable", variable},
                         {"value", value},
                         {"origin", value.empty() ? "default" : "environment"},
                         {"help", help}});
  }
  return variables;
}

ordered_json gather(const tersum::Config& config, const tersum::SettingsEnvironment& environment,
                    const std::vector<std::string>& problems) {
  const ordered_json ucx = ucx_facts(config);
  ordered_json devices = device_facts();
  const ordered_json routes = route_facts(config);
  devices["routes"] = device_routes(config, ucx, routes, devices["list"].size());
  return {{"build", build_facts()},
          {"cpu", cpu_facts()},
          {"routes", routes},
          {"all_reduce", algorithm_facts(config)},
          {"ucx", ucx},
          {"devices", devices},
          {"interfaces", interface_facts()},
          {"presets", preset_facts(tersum::compressors::presets())},
          {"sync_presets", preset_facts(tersum::sync::presets())},
          {"compressors", compressor_facts()},
          {"settings", setting_facts(config, environment)},
          {"python_variables", package_facts(environment)},
          {"warnings", tersum::warnings_of_unknown(environment)},
          {"problems", problems}};
}

std::string text_of(const ordered_json& value) {
  if (value.is_string()) return value.get<std::string>();
  if (value.is_boolean()) return value.get<bool>() ? "yes" : "no";
  if (!value.is_array()) return value.dump();
  std::string text;
  for (const ordered_json& item : value) text += (text.empty() ? "" : " ") + text_of(item);
  return text.empty() ? "none" : text;
}

void print_section(const char* title, const ordered_json& facts) {
  print("{}\n", title);
  for (const auto& [name, value] : facts.items()) {
    const std::string text = text_of(value);
    print("  {:<14} {}\n", name, text.empty() ? "none" : text);
  }
}

void print_text(const ordered_json& info) {
  print_section("Build", info["build"]);
  print_section("CPU", info["cpu"]);
  print_section("Messages travel", info["routes"]);
  print_section("All-reduce algorithms, by size", info["all_reduce"]);
  print_section("UCX", info["ucx"]);
  print("Devices ({})\n", text_of(info["devices"]["note"]));
  for (const ordered_json& d : info["devices"]["list"]) {
    print("  {:<14} {}, {} bytes, compute {}, {} multiprocessors, peers (untested): {}\n",
          text_of(d["index"]), text_of(d["name"]), text_of(d["memory_bytes"]),
          text_of(d["compute"]), text_of(d["multiprocessors"]), text_of(d["peers"]));
    for (const ordered_json& note : d["notes"]) print("  {:<14} {}\n", "", text_of(note));
  }
  if (info["devices"]["list"].empty())
    print("  none\n");
  else
    print_section("Routes of device memory", info["devices"]["routes"]);
  print("Network interfaces\n");
  for (const ordered_json& i : info["interfaces"]) {
    print("  {:<14} {}{}\n", text_of(i["name"]), text_of(i["address"]),
          i["up"].get<bool>() ? "" : " (down)");
  }
  print("Presets of compressors\n");
  for (const ordered_json& p : info["presets"]) {
    print("  preset:{:<7} {}: {}\n", text_of(p["name"]), text_of(p["spec"]), text_of(p["help"]));
  }
  print("Presets of sync()\n");
  for (const ordered_json& p : info["sync_presets"]) {
    print("  preset:{} {}: {}\n", text_of(p["name"]), text_of(p["spec"]), text_of(p["help"]));
  }
  print("Compressors\n");
  for (const ordered_json& c : info["compressors"]) {
    print("  {:<14} {}\n", text_of(c["name"]), text_of(c["help"]));
    if (!c.contains("bias")) continue;
    const bool visits_host = TERSUM_BUILD_CUDA != 0 && !c["gpu_form"].get<bool>();
    const std::string needs = text_of(c["needs"]);
    print("  {:<14} default {}; {}bias: {}; aggregation: {}{}{}\n", "", text_of(c["default"]),
          needs.empty() ? "" : "needs " + needs + "; ", text_of(c["bias"]),
          text_of(c["aggregation"]), c["randomised"].get<bool>() ? "; randomised" : "",
          visits_host ? "; gradients on GPUs are compressed on the host" : "");
  }
  print("Settings (must agree on all ranks: *)\n");
  for (const ordered_json& s : info["settings"]) {
    print("{} {}={}  [{}]\n      {}. Allowed: {}, {}\n", s["must_agree"].get<bool>() ? " *" : "  ",
          text_of(s["variable"]), text_of(s["value"]), text_of(s["origin"]), text_of(s["help"]),
          text_of(s["type"]), text_of(s["allowed"]));
  }
  print("Variables of the Python package\n");
  for (const ordered_json& v : info["python_variables"]) {
    print("   {}={}  [{}]\n      {}\n", text_of(v["variable"]), text_of(v["value"]),
          text_of(v["origin"]), text_of(v["help"]));
  }
}

/// Text for a cell of a Markdown table.
std::string cell(const ordered_json& value) {
  std::string text;
  for (const char c : text_of(value)) {
    if (c == '|' || c == '<' || c == '*' || c == '_') text += '\\';
    text += c;
  }
  return text;
}

std::string code(const ordered_json& value) {
  const std::string text = text_of(value);
  return text.empty() ? "(empty)" : "`" + text + "`";
}

void print_markdown(const ordered_json& info) {
  print("<!-- settings:begin -->\n");
  print("| variable | default | allowed | must agree | meaning |\n|---|---|---|---|---|\n");
  for (const ordered_json& s : info["settings"]) {
    print("| `{}` | {} | {}: {} | {} | {} |\n", text_of(s["variable"]), code(s["default"]),
          cell(s["type"]), cell(s["allowed"]), text_of(s["must_agree"]), cell(s["help"]));
  }
  print("<!-- settings:end -->\n\n<!-- presets:begin -->\n");
  print("| preset | stands for | what for |\n|---|---|---|\n");
  for (const ordered_json& p : info["presets"]) {
    print("| `preset:{}` | {} | {} |\n", text_of(p["name"]), code(p["spec"]), cell(p["help"]));
  }
  print("<!-- presets:end -->\n\n<!-- compressors:begin -->\n");
  print(
      "| method | spec with defaults | needs | bias | exchange | random | runs on | what it does "
      "|\n");
  print("|---|---|---|---|---|---|---|---|\n");
  // The table is the same in builds without CUDA. tests/src/device/specs_test.cpp keeps it true.
  const std::set<std::string> on_host = {"atomo", "gradiveq", "countsketch"};
  for (const ordered_json& c : info["compressors"]) {
    const bool is_on_host = on_host.contains(text_of(c["name"])) ||
                            c["wire_id"].get<int>() >= tersum::compressors::wire_id::kFirstOutOfTree;
    print("| `{}` | {} | {} | {} | {} | {} | {} | {} |\n", text_of(c["name"]),
          code(c.value("default", "")), cell(c["needs"]), cell(c.value("bias", "")),
          cell(c.value("aggregation", "")), c.value("randomised", false) ? "yes" : "no",
          is_on_host ? "CPU" : "GPU", cell(c["help"]));
  }
  print("<!-- compressors:end -->\n");
}

/// Returns the folder that has this installation's headers, library and package files. In a build
/// folder that is the Python package, whose lib/ is a link to the folder above this program's.
std::filesystem::path own_prefix() {
  namespace fs = std::filesystem;
  const fs::path folder = fs::read_symlink("/proc/self/exe").parent_path();
  const fs::path of_build = folder / "../../python/tersum";
  std::error_code absent;
  const bool is_build = fs::equivalent(of_build / "lib/tools", folder, absent);
  return fs::canonical(is_build ? of_build : folder / TERSUM_PREFIX_FROM_BIN);
}

/// The exit code, but for output that could not be written.
int run(int argc, char** argv) {
  bool as_json = false;
  bool as_markdown = false;
  bool only_prefix = false;
  CLI::App app("Shows this build of Tersum, what the machine offers, and every setting.");
  auto* json_flag = app.add_flag("--json", as_json, "Print one JSON document");
  app.add_flag("--markdown", as_markdown, "Print the tables of settings and compressors")
      ->excludes(json_flag);
  app.add_flag("--prefix", only_prefix, "Print only the folder for CMAKE_PREFIX_PATH")
      ->excludes("--json", "--markdown");
  app.footer(
      "Exit status: 0; 1 if a TERSUM_* variable is wrong (everything else is still shown) or the\n"
      "output cannot be written.");
  CLI11_PARSE(app, argc, argv);
  try {
    if (only_prefix) {
      std::printf("%s\n", own_prefix().c_str());
      return 0;
    }
    const tersum::SettingsEnvironment environment = tersum::read_settings_environment();
    tersum::Config config;
    std::vector<std::string> problems = tersum::apply_environment(environment, config);
    for (std::string& problem : tersum::package_problems(environment))
      problems.push_back(std::move(problem));
    const ordered_json info = gather(config, environment, problems);
    if (as_json) {
      print("{}\n", info.dump(2, ' ', false, ordered_json::error_handler_t::replace));
    } else if (as_markdown) {
      print_markdown(info);
    } else {
      print_text(info);
    }
    std::fflush(stdout);
    for (const ordered_json& warning : info["warnings"]) {
      std::fprintf(stderr, "tersum-info: warning: %s\n", text_of(warning).c_str());
    }
    for (const std::string& problem : problems) {
      std::fprintf(stderr, "tersum-info: %s\n", problem.c_str());
    }
    return problems.empty() ? 0 : 1;
  } catch (const std::exception& error) {
    std::fprintf(stderr, "tersum-info: %s\n", error.what());
    return 1;
  }
}

}  // namespace

int main(int argc, char** argv) {
  tersum::tools::open_standard_streams();
  return tersum::tools::exit_code_after_output("tersum-info", run(argc, argv));
}
