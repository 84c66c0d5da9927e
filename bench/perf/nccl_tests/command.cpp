#include "perf/nccl_tests/command.hpp"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <array>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <regex>
#include <sstream>

#include "tersum/version.hpp"
#include "transport/control/launch.hpp"

namespace tersum::perf::nccl_tests {
namespace {

template <class Value>
struct Named {
  std::string_view name;
  Value value;
};

constexpr std::array<Named<DType>, 10> kTypes = {{{"int8", DType::Int8},
                                                  {"uint8", DType::UInt8},
                                                  {"int32", DType::Int32},
                                                  {"uint32", DType::UInt32},
                                                  {"int64", DType::Int64},
                                                  {"uint64", DType::UInt64},
                                                  {"half", DType::Float16},
                                                  {"float", DType::Float32},
                                                  {"double", DType::Float64},
                                                  {"bfloat16", DType::BFloat16}}};
constexpr std::array<Named<ReduceOp>, 5> kOperators = {{{"sum", ReduceOp::Sum},
                                                        {"prod", ReduceOp::Product},
                                                        {"max", ReduceOp::Max},
                                                        {"min", ReduceOp::Min},
                                                        {"avg", ReduceOp::Average}}};
constexpr std::array<std::string_view, 7> kTests = {
    "all_reduce", "all_gather", "reduce_scatter", "broadcast", "reduce", "alltoall", "sendrecv"};

/// A flag of which only the default value has a meaning here.
struct FixedFlag {
  const char* names;
  int value;
  const char* reason;
};
constexpr std::array<FixedFlag, 11> kFixedFlags = {{
    {"-m,--agg_iters", 1, "Tersum does not group collectives into one call"},
    {"-I,--per_iter_timing", 0, "the spread of the calls is in the file of tersum-perf --json"},
    {"-K,--per_iter_skip", 0, "it belongs to -I"},
    {"-C,--report_cputime", 0, "only the time until a call is done is measured"},
    {"-R,--local_register", 0, "Tersum has no registration of buffers"},
    {"-D,--device_implementation", 0, "it chooses a kernel of NCCL's device API"},
    {"-V,--device_cta_count", 16, "it belongs to -D"},
    {"-x,--cta_policy", 0, "it sets a policy of NCCL"},
    {"-y,--stream_null", 0, "the calls run in a stream of their own"},
    {"-M,--memory", 0, "the use of memory is not measured"},
    {"-u,--unalign", 0, "only the checks use buffers that are not aligned"},
}};

constexpr double kMostBytes = 1ULL << 40;
constexpr std::size_t kMostSizes = 1 << 20;
constexpr int kMostRanks = 4096;

/// Holds the flags as they were given.
struct Flags {
  std::string test, minimum = "32M", maximum = "32M", step = "1M";
  std::string op = "sum", type = "float", root = "0";
  int threads = 0, gpus = 0, factor = 1, checks = 1, blocking = 0, launches = 0, average = 1;
  int timestamps = 0, seconds = 0, parallel_init = 0;
  std::array<int, kFixedFlags.size()> fixed{};
};

void add_sizes_and_operations(CLI::App& app, Flags& flags) {
  app.add_option("test", flags.test, "all_reduce_perf, all_gather_perf, ...; a folder may precede")
      ->required();
  app.add_option("-g,--ngpus", flags.gpus, "without a launcher: start that many ranks here")
      ->check(CLI::Range(1, kMostRanks));
  app.add_option("-t,--nthreads", flags.threads, "multiplies -g")->check(CLI::Range(1, kMostRanks));
  app.add_option("-b,--minbytes", flags.minimum, "smallest size (K, M, G)")->capture_default_str();
  app.add_option("-e,--maxbytes", flags.maximum, "largest size")->capture_default_str();
  app.add_option("-i,--stepbytes", flags.step, "from one size to the next")->capture_default_str();
  app.add_option("-f,--stepfactor", flags.factor, "a factor in place of that step")
      ->check(CLI::Range(0, 1 << 20));
  app.add_option("-o,--op", flags.op, "sum, prod, max, min, avg or all")->capture_default_str();
  app.add_option("-d,--datatype", flags.type, "float, half, bfloat16, int32, ... or all")
      ->capture_default_str();
  app.add_option("-r,--root", flags.root, "a rank, or -1 for all")->capture_default_str();
}

void add_other_flags(CLI::App& app, Flags& flags, Command& command) {
  const auto add = [&](const char* names, int& value, int least, int most, const char* help) {
    app.add_option(names, value, help)->check(CLI::Range(least, most))->capture_default_str();
  };
  constexpr int kMany = 1'000'000;
  add("-n,--iters", command.options.iterations, 1, kMany, "timed calls of each size");
  add("-w,--warmup_iters", command.options.warmup, 0, kMany, "calls of each size before them");
  add("-N,--run_cycles", command.cycles, 0, kMany, "passes over all sizes; 0: without end");
  add("-a,--average", flags.average, 0, 3, "whose time: 0 rank 0, 1 average, 2 least, 3 greatest");
  add("-c,--check", flags.checks, 0, kMany, "checks of each size");
  add("-z,--blocking", flags.blocking, 0, 3,
      "after each call, 1: wait and time a barrier, 2: wait, 3: wait for an untimed barrier");
  add("-G,--cudagraph", flags.launches, 0, kMany, "launches of a CUDA graph of the calls");
  add("-S,--report_timestamps", flags.timestamps, 0, 1, "end each row with the time of day");
  add("-T,--timeout", flags.seconds, 0, 86'400, "seconds for one call; 0: TERSUM_TIMEOUT_MS");
  add("-p,--parallel_init", flags.parallel_init, 0, 1, "ranks always start in parallel");
  app.add_option("-J,--output_file", command.options.json, "file for the results as JSON");
  app.add_option("--device", command.device, "where the tensors are; auto takes GPUs if it can")
      ->check(CLI::IsMember({"auto", "host", "cuda"}))
      ->capture_default_str();
  for (std::size_t index = 0; index < kFixedFlags.size(); ++index) {
    const FixedFlag& flag = kFixedFlags[index];
    flags.fixed[index] = flag.value;
    app.add_option(flag.names, flags.fixed[index], "only " + std::to_string(flag.value))
        ->group("Flags that are refused with other values");
  }
}

std::size_t bytes_of(const std::string& flag, const std::string& text) {
  static const std::regex pattern(R"((\d+\.?\d*(?:e\+?\d+)?) ?(?:([kmg])(?:i?b)?|b)?)",
                                  std::regex::icase);
  std::smatch parts;
  double bytes = kMostBytes + 1;
  if (std::regex_match(text, parts, pattern)) {
    const std::string unit = CLI::detail::to_lower(parts[2]);
    const std::size_t power = unit.empty() ? 0 : std::string_view("kmg").find(unit) + 1;
    bytes = std::strtod(parts.str(1).c_str(), nullptr) * static_cast<double>(1 << (10 * power));
  }
  if (bytes > kMostBytes) {
    throw UsageError(flag + " " + text + ": give bytes, such as 8, 64K or 1.5G, up to 1024G");
  }
  return static_cast<std::size_t>(bytes);
}

template <class Value, std::size_t kCount>
std::vector<Value> values_of(const std::string& flag, const std::string& text,
                             const std::array<Named<Value>, kCount>& known) {
  const std::string wanted = CLI::detail::to_lower(text);
  std::vector<Value> values;
  std::string names;
  for (const auto& [name, value] : known) {
    if (wanted == name || wanted == "all") values.push_back(value);
    names += std::string(name) + ", ";
  }
  if (values.empty()) throw UsageError(flag + " " + text + ": Tersum has " + names + "or all");
  return values;
}

/// People paste the whole word, as in ./build/all_reduce_perf_mpi.
void choose_test(const std::string& word, Command& command) {
  const std::string file = std::filesystem::path(word).filename();
  const std::string wanted = file.substr(0, file.find("_perf"));
  if (!std::ranges::contains(kTests, wanted)) {
    std::string names;
    for (const std::string_view name : kTests) names += ", " + std::string(name) + "_perf";
    throw UsageError("there is no test " + file + " here, but only " + names.substr(2));
  }
  command.test = wanted + "_perf";
  command.options.collective = &find_collective(wanted);
  command.options.out_of_place = command.options.collective->out_of_place;
  command.options.in_place = command.options.collective->in_place;
}

void choose_sizes(const Flags& flags, Options& options) {
  options.min_bytes = bytes_of("-b", flags.minimum);
  options.max_bytes = bytes_of("-e", flags.maximum);
  if (options.min_bytes > options.max_bytes) {
    throw UsageError("-b " + flags.minimum + " is more than -e " + flags.maximum);
  }
  options.factor = static_cast<std::size_t>(flags.factor);
  const std::size_t step = bytes_of("-i", flags.step);
  if (flags.factor > 1) return;
  if (step == 0 || (options.max_bytes - options.min_bytes) / step > kMostSizes) {
    throw UsageError("-i " + flags.step + " makes over a million sizes; raise it, or use -f 2");
  }
  options.step_bytes = step;
}

/// A value that is no number is refused, because a health check would pass with it.
std::optional<double> min_bandwidth() {
  const std::string text = transport::process_environment()("NCCL_TESTS_MIN_BW").value_or("");
  if (text.empty()) return std::nullopt;
  char* end = nullptr;
  const double bandwidth = std::strtod(text.c_str(), &end);
  if (*end != '\0' || !std::isfinite(bandwidth)) {
    throw UsageError("NCCL_TESTS_MIN_BW=" + text + ": give a number of GB/s, such as 12.5");
  }
  return bandwidth < 0 ? std::nullopt : std::optional(bandwidth);
}

void interpret_flags(const Flags& flags, Command& command) {
  for (std::size_t index = 0; index < kFixedFlags.size(); ++index) {
    const FixedFlag& flag = kFixedFlags[index];
    if (flags.fixed[index] == flag.value) continue;
    const std::string names = flag.names;
    throw UsageError(names.substr(0, 2) + " " + std::to_string(flags.fixed[index]) + " (" +
                     names.substr(3) + ") is not supported: " + flag.reason + "; leave it out");
  }
  Options& options = command.options;
  choose_test(flags.test, command);
  choose_sizes(flags, options);
  command.dtypes = values_of("-d", flags.type, kTypes);
  command.ops = values_of("-o", flags.op, kOperators);
  if (!options.collective->reduces) command.ops = {ReduceOp::Sum};
  if (flags.root != "-1" && flags.root != "all") {
    command.root = transport::parse_number("-r", flags.root, 0, 1 << 20);
  }
  if (!options.collective->rooted) command.root = 0;
  if (flags.threads > 0) command.ranks_flags = "-t " + std::to_string(flags.threads);
  if (flags.gpus > 0) {
    command.ranks_flags += (flags.threads > 0 ? " -g " : "-g ") + std::to_string(flags.gpus);
  }
  if (!command.ranks_flags.empty()) {
    command.ranks = std::max(flags.threads, 1) * std::max(flags.gpus, 1);
  }
  if (command.ranks > kMostRanks) throw UsageError(command.ranks_flags + " are too many ranks");
  if (flags.launches > 0 && flags.blocking > 0) {
    throw UsageError("-z does not go with -G: a graph cannot wait between its calls");
  }
  command.reported = static_cast<Reported>(flags.average);
  command.timestamps = flags.timestamps != 0;
  command.min_bandwidth = min_bandwidth();
  options.part_alignment = 16;
  options.check = flags.checks > 0;
  options.check_passes = flags.checks;
  options.blocking = static_cast<Blocking>(flags.blocking);
  options.graph = flags.launches > 0;
  options.batches = std::max(flags.launches, 1);
  options.timeout_ms = 1000 * flags.seconds;
  options.may_spoil = true;  // NCCL does not keep the output of a failed call either.
}

}  // namespace

Command parse_command(const std::vector<std::string>& arguments) {
  Command command;
  command.options.warmup = 1;
  Flags flags;
  CLI::App app("Measures Tersum's collectives with the flags and the columns of nccl-tests.",
               "tersum-nccl-tests");
  app.option_defaults()->take_last();
  app.footer(
      "Put this program's name before the test in a command line of nccl-tests:\n"
      "  tersum-nccl-tests ./build/all_reduce_perf -b 8 -e 128M -f 2 -g 8\n"
      "  mpirun -np 8 tersum-nccl-tests ./build/all_reduce_perf -b 8 -e 8G -f 2 -g 1\n"
      "NCCL_TESTS_SPLIT divides the ranks into groups. Sizes that would take over half of the\n"
      "free memory are left out. The run fails below 90 % of NCCL_TESTS_MIN_BW, an average bus\n"
      "bandwidth in GB/s. To time compressors, use tersum-perf.");
  app.set_version_flag("--version", std::string("tersum-nccl-tests ") + version());
  add_sizes_and_operations(app, flags);
  add_other_flags(app, flags, command);
  try {
    app.parse(std::vector<std::string>(arguments.rbegin(), arguments.rend()));
    interpret_flags(flags, command);
  } catch (const CLI::ParseError& error) {
    std::ostringstream help, complaint;
    command.exit_code = app.exit(error, help, complaint) == 0 ? 0 : kUsageExitCode;
    command.text = command.exit_code == 0 ? help.str()
                                          : std::string("tersum-nccl-tests: ") + error.what() +
                                                "; --help lists all options\n";
  } catch (const Error& error) {
    command.exit_code = kUsageExitCode;
    command.text = "tersum-nccl-tests: " + error.status().message() + "\n";
  }
  return command;
}

std::string_view name_of(DType dtype) {
  return std::ranges::find(kTypes, dtype, &Named<DType>::value)->name;
}

std::string_view name_of(ReduceOp op) {
  return std::ranges::find(kOperators, op, &Named<ReduceOp>::value)->name;
}

std::optional<int> group_of(int rank) {
  const auto variables = transport::process_environment();
  const std::string mask = variables("NCCL_TESTS_SPLIT_MASK").value_or("");
  const std::string split = variables("NCCL_TESTS_SPLIT").value_or("");
  if (mask.empty() && split.empty()) return std::nullopt;
  const std::string setting =
      mask.empty() ? "NCCL_TESTS_SPLIT=" + split : "NCCL_TESTS_SPLIT_MASK=" + mask;
  std::string rule = CLI::detail::to_lower(mask.empty() ? split : mask);
  // A mask is hexadecimal, also without its prefix.
  if (!mask.empty()) rule = (rule.starts_with("0x") ? "&" : "&0x") + rule;
  static const std::regex pattern(
      R"( *(and|&|or|\||mod|%|div|/) *(?:0x([\da-f]{1,8})|0b([01]{1,31})|(\d{1,9})) *)");
  std::smatch parts;
  if (!std::regex_match(rule, parts, pattern)) {
    throw UsageError(setting + (mask.empty() ? ": write AND, OR, MOD or DIV and a number"
                                             : ": write a mask such as 0x7"));
  }
  const int base = parts[2].matched ? 16 : parts[3].matched ? 2 : 10;
  const std::string digits = parts.str(2) + parts.str(3) + parts.str(4);
  const auto operand = static_cast<int>(std::stoll(digits, nullptr, base) & 0x7fffffff);
  if (parts[1] == "and" || parts[1] == "&") return rank & operand;
  if (parts[1] == "or" || parts[1] == "|") return rank | operand;
  if (operand == 0) throw UsageError(setting + " divides by zero");
  return parts[1] == "mod" || parts[1] == "%" ? rank % operand : rank / operand;
}

}  // namespace tersum::perf::nccl_tests
