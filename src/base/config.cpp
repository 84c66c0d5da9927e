// The table of settings, and everything that follows from it: reading, checking, listing,
// comparing.
#include "src/base/config.hpp"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstdlib>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <string_view>

#include "compressors/plugins.hpp"
#include "compressors/rules.hpp"
#include "compressors/text.hpp"
#include "src/base/followers.hpp"
#include "src/base/launcher_board.hpp"
#include "src/base/log.hpp"
#include "src/base/rethrow.hpp"
#include "src/base/setting_kinds.hpp"
#include "transport/control/launch.hpp"

namespace tersum {
namespace {

using Kind = SettingKind;

constexpr std::int64_t kMaximumRanks = 65'536;
constexpr std::int64_t kDay = 86'400'000;      // milliseconds
constexpr std::int64_t kGiB = 1ll << 30;       // bytes
constexpr std::int64_t kTextLength = 4096;     // characters
constexpr std::int64_t kRulesLength = 16'384;  // characters

/// The one table. Order is that of the documentation.
const std::vector<SettingRow>& table() {
  // Never destroyed: static objects of the program may still read settings.
  static const auto& rows = *new const std::vector<SettingRow>{
      // clang-format off
      // variable, kind, member, must agree, minimum, maximum, choices, help
      {"TERSUM_RANK", Kind::Integer, &Config::rank, false, -1, kMaximumRanks - 1, {},
       "This process's rank; -1: from the launcher (tersum-run, torchrun, mpirun, srun)"},
      {"TERSUM_SIZE", Kind::Integer, &Config::size, false, -1, kMaximumRanks, {},
       "Number of ranks; -1: from the launcher, or 1"},
      {"TERSUM_LOCAL_RANK", Kind::Integer, &Config::local_rank, false, -1, kMaximumRanks - 1, {},
       "Rank among those of this host; -1: from the launcher"},
      {"TERSUM_LOCAL_SIZE", Kind::Integer, &Config::local_size, false, -1, kMaximumRanks, {},
       "Number of ranks on this host; -1: from the launcher"},
      {"TERSUM_ROOT", Kind::Endpoint, &Config::root, false, 0, 300, {},
       "Where rank 0 listens; empty: from the launcher"},
      {"TERSUM_TICKET", Kind::Secret, &Config::ticket, false, 0, 300, {},
       "Rendezvous token from make_ticket(); its secret is combined with TERSUM_SECRET"},
      {"TERSUM_JOB", Kind::Text, &Config::job, false, 1, 256, {},
       "Name of the job; ranks of different jobs refuse each other"},
      {"TERSUM_SECRET", Kind::Secret, &Config::secret, false, 0, kTextLength, {},
       "Shared secret that joining needs; never printed"},
      {"TERSUM_INTERFACE", Kind::Text, &Config::interface, false, 0, 15, {},
       "Network interface for control and data; empty: chosen"},
      {"TERSUM_PORT_RANGE", Kind::Ports, &Config::port_range, false, 0, 11, {},
       "TCP ports that ranks listen at; empty: the 99 ports after MASTER_PORT or after TERSUM_ROOT's port, or else any free port"},
      {"TERSUM_ADVERTISE_ADDRESS", Kind::Host, &Config::advertise_address, false, 0, 253, {},
       "Where other hosts reach this one, if a gateway forwards its ports; empty: at its own addresses"},
      {"TERSUM_HOST_ID", Kind::Text, &Config::host_id, false, 0, 256, {},
       "Ranks with the same id share a host; empty: the machine's own"},
      {"TERSUM_SERVERS", Kind::Text, &Config::servers, false, 0, kTextLength, {},
       "Where the parameter servers of tersum::ParameterClient listen: node1:7000,node2:7000"},

      {"TERSUM_TRANSPORT", Kind::Choice, &Config::transport, true, 0, 0,
       {"auto", "tcp", "shm", "ucx"},
       "How data moves; auto: shared memory inside a host, InfiniBand or RoCE where both hosts have it, else TCP; ucx: as UCX sees fit"},
      {"TERSUM_EMULATE", Kind::Link, &Config::emulate, true, 0, 1000, {},
       "Emulates a slower network on one machine. The example gives each rank 1 Gbit/s each way and a "
       "delay of 50 us, but rank 3 gets 100 Mbit/s and computes four times slower; empty: off"},
      {"TERSUM_ENCRYPT", Kind::Choice, &Config::encrypt, true, 0, 0, {"none", "tls"},
       "Encryption of data between hosts; tls: TLS 1.3, with a key made of TERSUM_SECRET"},
      {"TERSUM_CONNECTIONS", Kind::Integer, &Config::connections, true, 0, 16, {},
       "TCP connections that carry data to each rank on another host; 0: 32 divided by the number "
       "of ranks on other hosts, but at most 12, or up to 16 if a round trip takes 2 ms or more"},
      {"TERSUM_KEEPALIVE_MS", Kind::Milliseconds, &Config::keepalive, false, 0, 32'000'000, {},
       "Time between probes that keep an idle connection alive in gateways, rounded up to seconds; 0: none"},
      {"TERSUM_RATE_LIMIT", Kind::Rate, &Config::rate_limit, false, 0, 40, {},
       "The most that this rank sends over TCP in each process group (subgroups of the backend tersum share the default group's limit), without the packets' headers; empty: no limit"},
      {"TERSUM_TRAFFIC_CLASS", Kind::Integer, &Config::traffic_class, false, 0, 255, {},
       "TOS byte or traffic class of the packets that carry data: 4 times the DSCP"},
      {"TERSUM_TCP_STEERING", Kind::Choice, &Config::tcp_steering, false, 0, 0, {"on", "off"},
       "on: on slow links to near hosts Tersum sizes the kernel's socket queues; off: the kernel does"},
      {"TERSUM_DEVICE_STAGING", Kind::Choice, &Config::device_staging, true, 0, 0,
       {"auto", "pinned", "ucx"},
       "How device memory crosses hosts: through pinned memory, or given to UCX; auto: pinned"},
      {"TERSUM_SPIN_US", Kind::Microseconds, &Config::spin, false, -1, 1'000'000, {},
       "How long the idle progress thread busy-waits before it sleeps; -1: chosen by the cores per rank"},
      {"TERSUM_THREADS", Kind::Integer, &Config::threads, false, -1, 256, {},
       "Threads for compression and reduction, and from 2 on as many, up to 8, for sockets and TLS; 0: the "
       "engine's thread does everything; -1: half of the rank's share of the cores, from 1 to 8"},
      {"TERSUM_DELTA_BYTES", Kind::Bytes, &Config::delta_bytes, false, 0, 65'536 * kGiB, {},
       "Memory limit of a host for weights=delta and accumulation=local together; 0: half of what is free"},
      {"TERSUM_TIMEOUT_MS", Kind::Milliseconds, &Config::timeout, false, 1, kDay, {},
       "Timeout of every operation; a process group of PyTorch uses its own timeout instead"},
      {"TERSUM_JOIN_TIMEOUT_MS", Kind::Milliseconds, &Config::join_timeout, false, 1, kDay, {},
       "Deadline until which all ranks must have joined"},
      {"TERSUM_HEARTBEAT_TIMEOUT_MS", Kind::Milliseconds, &Config::heartbeat_timeout, false, 50,
       kDay, {}, "A rank that is silent for so long counts as hung"},
      {"TERSUM_STALL_WARNING_MS", Kind::Milliseconds, &Config::stall_warning, false, 0, kDay, {},
       "After this wait the log says what waits, and for whom; 0: never"},
      {"TERSUM_SHUTDOWN_TIMEOUT_MS", Kind::Milliseconds, &Config::shutdown_timeout, false, 1, kDay,
       {}, "Longest time that a rank waits for the other ranks when it shuts down"},
      {"TERSUM_ALGORITHM", Kind::Algorithm, &Config::algorithm, true, 1, kTextLength, {},
       "Algorithm of plain all-reduces, not of gradient exchanges; auto: by bytes and ranks, as "
       "tersum-info shows"},

      {compressors::kPluginsVariable, Kind::Plugins, {}, true, 0, 0, {},
       "Shared libraries with your own compressors; their paths may differ between ranks"},
      {"TERSUM_COMPRESSOR", Kind::Spec, &Config::compressor, true, 1, kTextLength, {},
       "Compressor of all gradients that no rule names"},
      {"TERSUM_COMPRESSOR_RULES", Kind::Rules, &Config::compressor_rules, true, 0, kRulesLength, {},
       "Compressors by gradient name; the first pattern that matches wins"},
      {"TERSUM_SUM_COMPRESSOR", Kind::Spec, &Config::sum_compressor, true, 1, kTextLength, {},
       "Compressor without state for the program's own all-reduces and reduce-scatters between hosts: "
       "sums and averages of fp32, bf16 and fp16 from 64 KiB on"},
      {"TERSUM_COMPRESS_MIN_BYTES", Kind::Bytes, &Config::compress_min_bytes, true, 0, 1024 * kGiB,
       {}, "Smaller gradients are not compressed unless their own spec says so"},
      {"TERSUM_BUCKET_BYTES", Kind::Bytes, &Config::bucket_bytes, true, 1, 1024 * kGiB, {},
       "A bucket reaches over this many bytes of gradients, and fuses those with the same dtype "
       "and compressor; on GPUs, over the slice size if that is larger"},
      {"TERSUM_SLICE_BYTES", Kind::Bytes, &Config::slice_bytes, true, 0, kGiB, {},
       "Buckets are cut into slices of about this size; 0: 1M, and up to 4M for large models on three ranks or more"},
      {"TERSUM_CREDIT_BYTES", Kind::Bytes, &Config::credit_bytes, false, 0, 1024 * kGiB, {},
       "Bytes of slices in flight at once; 0: four slices, at least 8M, more on a long link, and less on a slow one"},
      {"TERSUM_DEVICE_SLICE_BYTES", Kind::Bytes, &Config::device_slice_bytes, true, 0, kGiB, {},
       "Size of slices when all gradients are on GPUs; 0: 32M inside a host, 16M between hosts"},
      {"TERSUM_DEVICE_CREDIT_BYTES", Kind::Bytes, &Config::device_credit_bytes, false, 0,
       1024 * kGiB, {},
       "Bytes of slices in flight at once when all gradients are on GPUs; 0: 256M inside a host, 64M between hosts, and less on a slow link"},
      {"TERSUM_POLICY", Kind::Choice, &Config::policy, true, 0, 0, {"priority", "fifo", "dear"},
       "Which ready slice goes first: the one the next forward pass needs first, or the oldest; "
       "dear: as priority, with all reduce-scatters before the all-gathers"},
      {"TERSUM_PLAN", Kind::Choice, &Config::plan, true, 0, 0, {"off", "auto"},
       "auto: after 10 uncompressed steps, an exchange of gradients in host memory follows the advice "
       "of tersum-plan, as far as the other settings allow"},
      {"TERSUM_SEED", Kind::Unsigned, &Config::seed, true, 0, 0, {},
       "Seed of all randomised methods"},

      {"TERSUM_TRACE", Kind::Directory, &Config::trace, false, 0, kTextLength, {},
       "Directory for the timeline of all ranks (Chrome trace); empty: off"},
      {"TERSUM_STATUS_PORT", Kind::Integer, &Config::status_port, false, 0, 65'535, {},
       "The first of 32 ports at which tersum-status finds the job; 0: none"},
      {"TERSUM_METRICS", Kind::Directory, &Config::metrics, false, 0, kTextLength, {},
       "Directory for each rank's metrics (Prometheus text files); empty: off"},
      {"TERSUM_METRICS_INTERVAL_MS", Kind::Milliseconds, &Config::metrics_interval, false, 100, kDay,
       {}, "Time between two versions of a metrics file"},
      {"TERSUM_LOG", Kind::Choice, &Config::log, false, 0, 0,
       {"trace", "debug", "info", "warn", "error", "off"}, "Messages of this level and above are logged"},
      // clang-format on
  };
  return rows;
}

/// These variables are no settings of the library: the Python package and elastic jobs read them.
constexpr auto kOtherVariables = std::to_array<std::string_view>(
    {"TERSUM_AUTO", "TERSUM_TORCH_SYNC", "TERSUM_TORCH_OVERLAP", "TERSUM_TORCH_WEIGHTS",
     "TERSUM_TORCH_ACCUMULATION", "TERSUM_TORCH_ALL_CALLS", "TERSUM_CHECK_REPLICAS",
     board::kListenVariable, board::kJoinVariable, board::kVariable, board::kMayFoundVariable,
     followers::kVariable});

/// Only the Python package and tersum-info refuse a misspelt name with this prefix.
constexpr std::string_view kTorchPrefix = "TERSUM_TORCH_";

bool is_known(std::string_view variable) {
  const bool is_of_tests = variable.starts_with("TERSUM_BENCH_") ||
                           variable.starts_with("TERSUM_TEST_") ||
                           variable == "TERSUM_TORCH_PYTHON";
  return is_of_tests || find_setting(variable) != nullptr ||
         std::ranges::count(kOtherVariables, variable) > 0;
}

/// Kubernetes gives each pod such variables for every Service, also for one called "tersum" or
/// "tersum-status".
bool is_of_a_service(std::string_view variable, std::string_view value) {
  const auto has = [&](std::string_view part) { return variable.find(part) != variable.npos; };
  const std::size_t port = variable.rfind("_PORT_");
  const bool has_number = port != variable.npos && variable.size() > port + 6 &&
                          variable[port + 6] >= '0' && variable[port + 6] <= '9';
  return variable.ends_with("_SERVICE_HOST") || has("_SERVICE_PORT") || has_number ||
         (variable.ends_with("_PORT") && value.find("://") != value.npos);
}

/// Returns the variable that an unknown name is close to, or "".
std::string suggested_variable(const std::string& variable) {
  std::vector<std::string> known(kOtherVariables.begin(), kOtherVariables.end());
  for (const SettingRow& row : table()) known.emplace_back(row.variable);
  return meant_variable(variable, known);
}

std::string unknown_text(const std::string& variable) {
  const std::string meant = suggested_variable(variable);
  if (meant == variable) return variable + ": only the environment can set it";
  return variable + ": unknown setting; " +
         (meant.empty() ? "tersum-info lists all settings" : "did you mean " + meant + "?");
}

bool is_first_on_its_host(const Config& config) {
  try {
    const transport::Launch launch = transport::detect_launch(
        {config.rank, config.size, config.local_rank, config.local_size, config.root},
        transport::process_environment());
    return launch.local_rank <= 0;
  } catch (const Error&) {  // Whoever connects reports that.
    return true;
  }
}

/// What is wrong although each member is right for its kind.
std::vector<std::string> contradictions(const Config& config) {
  std::vector<std::string> problems;
  const auto check = [&](const char* rank_name, int rank, const char* size_name, int size) {
    if (size == 0) problems.push_back(std::string(size_name) + ": 0 ranks make no job");
    if (size > 0 && rank >= size) {
      problems.push_back(std::string(rank_name) + "=" + std::to_string(rank) +
                         ": must be less than " + size_name + "=" + std::to_string(size));
    }
  };
  check("TERSUM_RANK", config.rank, "TERSUM_SIZE", config.size);
  check("TERSUM_LOCAL_RANK", config.local_rank, "TERSUM_LOCAL_SIZE", config.local_size);
  if (config.size > 0 && config.local_size > config.size) {
    problems.push_back("TERSUM_LOCAL_SIZE=" + std::to_string(config.local_size) +
                       ": must not exceed TERSUM_SIZE=" + std::to_string(config.size));
  }
  if (const auto why = compressors::state_of(*make_compressor(config.sum_compressor)); !why.empty())
    problems.push_back("TERSUM_SUM_COMPRESSOR=" + config.sum_compressor + ": it " + why +
                       ", which only a GradientExchange can do. Give it to TERSUM_COMPRESSOR, or "
                       "use a method without state, such as preset:lean");
  return problems;
}

std::vector<std::string> problems_of(const Config& config) {
  std::vector<std::string> problems;
  for (const SettingRow& row : table()) {
    if (auto problem = value_problem(row, config)) problems.push_back(std::move(*problem));
  }
  if (problems.empty()) problems = contradictions(config);
  return problems;
}

void throw_if_any(const std::vector<std::string>& problems) {
  if (problems.empty()) return;
  std::string text;
  for (const std::string& problem : problems) text += (text.empty() ? "" : "\n") + problem;
  throw Error(Code::InvalidArgument, text);
}

/// Returns the value of another program's variable, or "" if it is not set.
std::string value_of(const char* variable) {
  const char* value = std::getenv(variable);
  return value != nullptr ? value : "";
}

std::string shown_value(const SettingRow& row, const Config& config) {
  std::string text = value_text(row, config);
  if (row.kind == Kind::Secret && !text.empty()) return "***";
  return text;
}

}  // namespace

const SettingRow* find_setting(std::string_view variable) {
  const auto row = std::ranges::find(table(), variable, &SettingRow::variable);
  return row == table().end() ? nullptr : &*row;
}

std::string misspelling_text(const std::string& variable, std::string_view value) {
  if (is_known(variable) || is_of_a_service(variable, value)) return {};
  return suggested_variable(variable).empty() ? "" : unknown_text(variable);
}

std::vector<std::string> warnings_of_unknown(const SettingsEnvironment& environment) {
  std::vector<std::string> warnings;
  for (const auto& [variable, text] : environment) {
    if (is_known(variable) || is_of_a_service(variable, text)) continue;
    if (suggested_variable(variable).empty())
      warnings.push_back(variable + " is not a setting, and is ignored; tersum-info lists all");
  }
  return warnings;
}

void warn_of_unknown(const SettingsEnvironment& environment, const Config& config) {
  static std::mutex mutex;
  static auto& logged = *new std::set<std::string>;  // never destroyed, as the table
  const std::vector<std::string> warnings = warnings_of_unknown(environment);
  if (warnings.empty() || !is_first_on_its_host(config)) return;
  const std::lock_guard lock(mutex);
  for (const std::string& warning : warnings)
    if (logged.insert(warning).second) Logger(config.log).warn(warning);
}

void require_known(const std::string& variable) {
  if (!is_known(variable) && !variable.starts_with(kTorchPrefix))
    throw Error(Code::InvalidArgument, unknown_text(variable));
}

transport::RouterOptions transport_options(const Config& config, const std::string& root_host,
                                           const std::string& host, int rank, int size) {
  return {config.transport,
          config.interface,
          root_host,
          config.secret,
          config.job,
          host,
          config.device_staging == "ucx",
          config.encrypt == "tls",
          transport::parse_emulation(config.emulate, rank, size).link,
          config.connections,
          socket_options(config).settings};
}

std::vector<std::string> interfaces_of_backends() {
  std::string gloo = value_of("GLOO_SOCKET_IFNAME");
  // Gloo's names are exact, and NCCL's are prefixes.
  if (!gloo.empty() && gloo.front() != '=' && gloo.front() != '^') gloo.insert(0, 1, '=');
  return {value_of("NCCL_SOCKET_IFNAME"), gloo};
}

transport::SocketOptions socket_options(const Config& config) {
  transport::SocketOptions options{
      .secret = config.secret, .job = config.job, .encrypt = config.encrypt == "tls"};
  options.settings = {
      transport::parse_port_range(config.port_range),
      {std::chrono::ceil<std::chrono::seconds>(config.keepalive), config.traffic_class},
      config.rate_limit.empty()
          ? nullptr
          : std::make_shared<transport::RateLimit>(parse_rate(config.rate_limit)),
      config.tcp_steering == "on"};
  return options;
}

// Each rank gets a share of a slice, and small messages cost more for each byte. But a model needs
// many slices, or little overlaps.
Config with_slice_sizes(Config config, std::size_t model_bytes, int ranks) {
  constexpr std::size_t kUsual = 1 << 20;
  if (config.slice_bytes == 0)
    config.slice_bytes = std::clamp(std::bit_floor(model_bytes / 16), kUsual,
                                    ranks > 2 ? kLargestUsualSlice : kUsual);
  if (config.credit_bytes == 0)
    config.credit_bytes = std::max(8 * kUsual, 4 * config.slice_bytes) *
                          static_cast<std::size_t>(std::max(config.connections, 1));
  return config;
}

const char* cuda_connections() {
  static const std::optional<std::string> value = [] {
    const char* text = std::getenv("CUDA_DEVICE_MAX_CONNECTIONS");
    return text != nullptr ? std::optional<std::string>(text) : std::nullopt;
  }();
  return value ? value->c_str() : nullptr;
}

SettingsEnvironment read_settings_environment() {
  SettingsEnvironment environment;
  for (char** entry = ::environ; entry != nullptr && *entry != nullptr; ++entry) {
    const std::string_view text(*entry);
    const std::size_t equals = text.find('=');
    if (!text.starts_with("TERSUM_") || equals == std::string_view::npos) continue;
    environment.emplace(text.substr(0, equals), text.substr(equals + 1));
  }
  return environment;
}

std::vector<std::string> apply_environment(const SettingsEnvironment& environment, Config& config) {
  std::vector<std::string> problems;
  try {  // Specs may name their methods, so plug-ins come first.
    const auto files = environment.find(compressors::kPluginsVariable);
    if (files != environment.end()) compressors::load_plugins(files->second);
  } catch (const Error& error) {
    problems.push_back(error.status().message());
  }
  for (const auto& [variable, typed] : environment) {
    if (is_of_a_service(variable, typed)) continue;
    const SettingRow* row = find_setting(variable);
    if (row == nullptr) {
      std::string misspelling = misspelling_text(variable, typed);
      if (!misspelling.empty() && !variable.starts_with(kTorchPrefix))
        problems.push_back(std::move(misspelling));
      continue;
    }
    const std::string text = spelling_of(*row, typed);
    if (text.empty()) continue;
    Config candidate = config;
    if (!read_value(*row, text, candidate)) {
      problems.push_back(bad_value_text(*row, text));
    } else if (auto problem = value_problem(*row, candidate)) {
      problems.push_back(std::move(*problem));
    } else {
      config = std::move(candidate);
    }
  }
  if (problems.empty()) problems = contradictions(config);
  return problems;
}

Config config_from(const SettingsEnvironment& environment) {
  Config config;
  throw_if_any(apply_environment(environment, config));
  return config;
}

Config Config::from_environment() {
  try {
    const SettingsEnvironment environment = read_settings_environment();
    Config config = config_from(environment);
    warn_of_unknown(environment, config);
    return config;
  } catch (...) {
    rethrow_as_error("the settings cannot be read");
  }
}

void Config::validate() const {
  try {
    throw_if_any(problems_of(*this));
  } catch (...) {
    rethrow_as_error("the settings cannot be checked");
  }
}

std::vector<Setting> settings() {
  std::vector<Setting> result;
  const Config defaults;
  for (const SettingRow& row : table()) {
    result.push_back({std::string(row.variable), std::string(to_string(row.kind)),
                      allowed_text(row), value_text(row, defaults), std::string(row.help),
                      row.must_agree});
  }
  return result;
}

SettingValue setting_value(const Config& config, const std::string& variable,
                           const SettingsEnvironment& environment) {
  const SettingRow* row = find_setting(variable);
  if (row == nullptr) throw Error(Code::InvalidArgument, unknown_text(variable));
  const std::string value = value_text(*row, config);
  const auto from_environment = environment.find(variable);
  const std::string text =
      from_environment == environment.end() ? "" : spelling_of(*row, from_environment->second);
  if (!text.empty()) {
    if (row->kind == Kind::Plugins) return {text, "environment"};
    Config parsed;
    if (read_value(*row, text, parsed) && value_text(*row, parsed) == value) {
      return {shown_value(*row, config), "environment"};
    }
  }
  const bool is_default = value == value_text(*row, Config{});
  return {shown_value(*row, config), is_default ? "default" : "program"};
}

SettingValue setting_value(const Config& config, const std::string& variable) {
  return setting_value(config, variable, read_settings_environment());
}

std::string agreement_text(const Config& config) {
  std::string text;
  for (const SettingRow& row : table()) {
    if (row.must_agree) text += std::string(row.variable) + "=" + agreed_text(row, config) + "\n";
  }
  // Where UCX chooses, ranks with unequal lists may have no transport in common.
  if (config.transport == "ucx" || (config.transport == "auto" && config.device_staging == "ucx"))
    text += "UCX_TLS=" + value_of("UCX_TLS") + "\n";
  return text;
}

}  // namespace tersum
