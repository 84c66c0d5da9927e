#include "perf/options.hpp"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <map>
#include <set>

#include "load_compressors.hpp"
#include "perf/compressed/specs.hpp"
#include "src/base/config.hpp"
#include "tersum/compressor.hpp"
#include "tersum/version.hpp"

namespace tersum::perf {
namespace {

constexpr std::size_t kLargestBytes = std::size_t{1} << 40;

/// Words of the command line as they were given, before they get a meaning.
struct Words {
  std::string collective, minimum = "4", maximum = "16M", dtype = "fp32", op = "sum";
  bool check = false, no_check = false, only_in_place = false, only_out_of_place = false;
  std::string device = "host", compare, changed;
  std::vector<std::string> compressors;
  bool has_dtype = false;
};

[[noreturn]] void refuse(const std::string& what) {
  throw Error(Code::InvalidArgument, what);
}

std::size_t size_of(const std::string& option, const std::string& text) {
  std::uint64_t bytes = 0;
  if (!parse_bytes(text, bytes) || bytes > kLargestBytes) {
    refuse(option + " " + text + ": give bytes, such as 4096, 64K or 1M, up to 1024G");
  }
  return bytes;
}

template <class T>
T named(const std::string& option, const std::string& text, int count,
        const std::map<std::string, T>& others) {
  std::string names;
  for (int value = 0; value < count; ++value) {
    const auto candidate = static_cast<T>(value);
    if (to_string(candidate) == text) return candidate;
    names += (names.empty() ? "" : ", ") + std::string(to_string(candidate));
  }
  const auto other = others.find(text);
  if (other != others.end()) return other->second;
  refuse(option + " " + text + ": there are " + names);
}

void add_options(CLI::App& app, Options& options, Words& words) {
  app.add_option("collective", words.collective,
                 collective_names() + "; or links, which measures every pair of hosts");
  app.add_option("-n,--ranks", options.ranks,
                 "start that many ranks on this host (default: what suits it)")
      ->check(CLI::Range(1, 4096));
  app.add_option("-b,--min", words.minimum, "smallest size in bytes (K, M, G, T)")
      ->capture_default_str();
  app.add_option("-e,--max", words.maximum, "largest size")->capture_default_str();
  app.add_option("-f,--factor", options.factor, "from one size to the next")
      ->check(CLI::Range(2, 1 << 20))
      ->capture_default_str();
  app.add_option("-i,--iterations", options.iterations, "timed calls of each size")
      ->check(CLI::Range(1, 1'000'000))
      ->capture_default_str();
  app.add_option("-w,--warmup", options.warmup, "calls of each size before that")
      ->check(CLI::Range(0, 1'000'000))
      ->capture_default_str();
  app.add_option("-d,--dtype", words.dtype, "element type: fp32, fp16, bf16, int32, ...")
      ->capture_default_str();
  app.add_option("-o,--op", words.op, "sum, average, min, max or product")->capture_default_str();
  app.add_flag("--check", words.check, "look at every result (the default)");
  app.add_flag("--no-check", words.no_check, "measure only")->excludes("--check");
  app.add_flag("--in-place", words.only_in_place, "only in place");
  app.add_flag("--out-of-place", words.only_out_of_place, "only out of place")
      ->excludes("--in-place");
  app.add_flag("--may-spoil", options.may_spoil,
               "a failed call may leave anything in its output, as in PyTorch and MPI");
  app.add_option("-r,--root", options.root, "of broadcast and reduce")->capture_default_str();
  app.add_option("--algorithm", options.algorithm,
                 "of all-reduce: auto, direct, oneshot, twoshot, byhost, ring, halving or doubling")
      ->check(CLI::IsMember(
          {"auto", "direct", "oneshot", "twoshot", "byhost", "ring", "halving", "doubling"}));
  app.add_option("--transport", options.transport, "auto, tcp, shm or ucx")
      ->check(CLI::IsMember({"auto", "tcp", "shm", "ucx"}));
  app.add_option("--device", words.device, "where the tensors are: host or cuda")
      ->check(CLI::IsMember({"host", "cuda"}))
      ->capture_default_str();
  app.add_flag("--graph", options.graph, "with --device cuda: replay a CUDA graph of the calls");
  app.add_option("--compare", words.compare,
                 "with --device cuda: nccl, on the same buffers and in turn, checked as well")
      ->check(CLI::IsMember({"nccl"}));
  app.add_option("--nccl-library", options.nccl_library,
                 "file of NCCL, such as libnccl.so.2 (default: searched for)");
  app.add_option("--compressor", words.compressors,
                 "specs, or all: compare these with the dense allreduce, reducescatter or "
                 "allgather; allgather also takes delta, and delta:share=gpu");
  app.add_option("--changed", words.changed,
                 "with delta: share of the weights that change in a step, as 0.05 or 5% (default)");
  app.add_option("--load", options.load,
                 "shared library with compressors from outside; see bench/README.md");
  app.add_option("--json", options.json, "file for the results as JSON");
  app.add_option("--svg", options.svg, "file for charts: time against size, gain against error");
  app.add_option("--timeout", options.timeout_ms, "milliseconds for one operation")
      ->check(CLI::Range(1, 86'400'000));
}

void check_device(const Words& words, const Options& options) {
  switch (options.collective->collective) {
    case Collective::AllGatherV:
    case Collective::AllToAllV:
    case Collective::SendReceive:
    case Collective::Barrier:
      refuse("--device cuda does not go with " + words.collective);
    default:
      break;
  }
  if (options.graph && !options.compressor.empty())
    refuse("--graph does not go with --compressor: an exchange has a step of its own each time");
  if (!options.algorithm.empty()) refuse("--algorithm belongs to host memory");
}

void check_compare(const Words& words, const Options& options) {
  if (!options.device) refuse("--compare " + words.compare + " needs --device cuda");
  if (!options.compressor.empty()) {
    refuse("--compare does not go with --compressor: NCCL has no compressed all-reduce");
  }
  switch (options.collective->collective) {
    case Collective::AllGatherV:
    case Collective::AllToAllV:
    case Collective::Barrier:
      refuse("--compare nccl: NCCL has no " + std::string(options.collective->name));
    default:
      break;
  }
  if (options.dtype == DType::Int16 || options.dtype == DType::Bool) {
    refuse("--compare nccl: NCCL has no --dtype " + words.dtype);
  }
}

double share_of(const std::string& text) {
  char* end = nullptr;
  double share = std::strtod(text.c_str(), &end);
  const std::string_view unit = end;
  if (unit == "%") share /= 100;
  if (end == text.c_str() || (!unit.empty() && unit != "%") || !(share >= 0 && share <= 1)) {
    refuse("--changed " + text + ": give a share from 0 to 1, such as 0.05 or 5%");
  }
  return share;
}

void check_delta(const Options& options) {
  const std::string spec = CLI::detail::to_lower(options.compressor);
  if (spec != "delta" && spec != "delta:share=pinned" && !options.delta_on_gpu) {
    refuse("--compressor " + spec +
           ": write delta or delta:share=gpu, and the share of changed "
           "weights as --changed 0.05");
  }
  if (options.collective->collective != Collective::AllGather) {
    refuse("--compressor delta belongs to allgather, because it sends weights");
  }
  if (spec != "delta" && !options.device) refuse("--compressor " + spec + " needs --device cuda");
}

void check_compressor(const Words& words, const Options& options) {
  const Collective collective = options.collective->collective;
  if (options.delta) check_delta(options);
  // make_compressor() says what is wrong with a spec.
  const bool is_dense =
      !options.delta && make_compressor(options.compressor)->traits().name == "none";
  if (options.dtype == DType::Float64 && !(is_dense && collective == Collective::AllReduce)) {
    refuse("--compressor " + options.compressor + " works on --dtype fp32, fp16 and bf16, not " +
           words.dtype);
  }
  if (collective == Collective::AllGather && !options.delta) {
    compressed_bytes(options.compressor, 1, options.dtype);  // It refuses methods with state.
  }
}

void choose_compressors(const Words& words, Options& options) {
  const auto add = [&](const std::string& spec) {
    if (std::ranges::count(options.compressors, spec) == 0) options.compressors.push_back(spec);
  };
  for (const std::string& spec : split_specs(words.compressors)) {
    if (CLI::detail::to_lower(spec) != "all") {
      add(spec);
      continue;
    }
    options.all_compressors = true;
    std::ranges::for_each(all_specs(options.collective->reduces), add);
  }
  if (!options.compressors.empty()) options.compressor = options.compressors.front();
  options.delta = std::ranges::any_of(options.compressors, is_delta);
}

void interpret_compressor(const Words& words, Options& options) {
  const Collective collective = options.collective->collective;
  if (collective != Collective::AllReduce && collective != Collective::ReduceScatter &&
      collective != Collective::AllGather) {
    refuse("--compressor belongs to allreduce, reducescatter and allgather");
  }
  if (!is_floating(options.dtype)) {
    refuse("--compressor needs a floating --dtype, not " + words.dtype);
  }
  if (options.op != ReduceOp::Sum && options.op != ReduceOp::Average) {
    refuse("--compressor goes with --op sum or average, not " + words.op);
  }
  if (words.only_out_of_place) refuse("a compressed call is always measured in place");
  options.out_of_place = false;
  if (!words.changed.empty()) options.changed = share_of(words.changed);
  if (options.delta && !words.has_dtype) options.dtype = DType::BFloat16;
  for (const std::string& spec : options.compressors) {
    check_compressor(words, options.with_compressor(spec));
  }
}

/// What is measured: dtypes up to bool, operators up to product.
constexpr int kDTypes = static_cast<int>(DType::Bool) + 1;
constexpr int kReduceOps = static_cast<int>(ReduceOp::Product) + 1;

/// What the words mean, and whether they go together.
void interpret(const Words& words, Options& options) {
  options.collective = &find_collective(words.collective);
  if (!options.load.empty()) load_compressors(options.load);
  choose_compressors(words, options);
  if (!options.svg.empty() && options.collective->collective == Collective::Barrier) {
    refuse("--svg draws time against size, and a barrier has no size");
  }
  options.min_bytes = size_of("--min", words.minimum);
  options.max_bytes = size_of("--max", words.maximum);
  if (options.min_bytes > options.max_bytes) {
    refuse("--min " + words.minimum + " is more than --max " + words.maximum);
  }
  options.dtype = named<DType>("--dtype", words.dtype, kDTypes,
                               {{"float", DType::Float32},
                                {"double", DType::Float64},
                                {"half", DType::Float16},
                                {"bfloat16", DType::BFloat16}});
  options.op = named<ReduceOp>("--op", words.op, kReduceOps,
                               {{"avg", ReduceOp::Average}, {"prod", ReduceOp::Product}});
  if (options.collective->reduces && options.dtype == DType::Bool &&
      options.op == ReduceOp::Average) {
    refuse("--op average has no meaning for --dtype bool: use max (any) or min (all)");
  }
  options.check = !words.no_check;
  const std::string name(options.collective->name);
  if (words.only_in_place && !options.collective->in_place) refuse(name + " is never in place");
  if (words.only_out_of_place && !options.collective->out_of_place) {
    refuse(name + " is always in place");
  }
  options.out_of_place = options.collective->out_of_place && !words.only_in_place;
  options.in_place = options.collective->in_place && !words.only_out_of_place;
  if (options.root < 0) refuse("--root " + std::to_string(options.root) + " is negative");
  const bool all_reduce = options.collective->collective == Collective::AllReduce;
  if (!options.algorithm.empty() && !all_reduce) refuse("--algorithm belongs to allreduce");
  options.device = words.device == "cuda";
  if (options.graph && !options.device) refuse("--graph needs --device cuda");
  options.compare_nccl = !words.compare.empty();
  if (options.compare_nccl) check_compare(words, options);
  if (!options.nccl_library.empty() && !options.compare_nccl) {
    refuse("--nccl-library needs --compare nccl");
  }
  if (options.device) check_device(words, options);
  if (!words.changed.empty() && !options.delta) refuse("--changed needs --compressor delta");
  if (!options.compressor.empty()) interpret_compressor(words, options);
}

/// --compressor takes all words behind it, so the collective may be the last of those.
void take_collective(Words& words) {
  if (!words.collective.empty()) return;
  if (words.compressors.size() < 2) {
    refuse("name a collective (" + collective_names() + "), or links");
  }
  words.collective = words.compressors.back();
  words.compressors.pop_back();
}

void check_options_of_links(const CLI::App& app) {
  const std::set<std::string> known{"collective", "--ranks", "--transport", "--json", "--timeout"};
  for (const CLI::Option* option : app.get_options()) {
    if (option->count() == 0 || known.contains(option->get_name())) continue;
    refuse(option->get_name() +
           " does not go with links, which takes -n, --transport, --json and --timeout");
  }
}

std::string one_line(std::string text) {
  while (!text.empty() && text.back() == '\n') text.pop_back();
  std::replace(text.begin(), text.end(), '\n', ' ');
  return text;
}

}  // namespace

std::vector<std::size_t> Options::sizes() const {
  if (collective->collective == Collective::Barrier) return {0};
  std::vector<std::size_t> sizes;
  if (step_bytes > 0) {
    for (std::size_t bytes = min_bytes; bytes <= max_bytes; bytes += step_bytes) {
      sizes.push_back(bytes);
    }
    return sizes;
  }
  for (std::size_t bytes = min_bytes; bytes <= max_bytes; bytes *= factor) {
    sizes.push_back(bytes);
    if (bytes == 0) bytes = 1;  // 0, then factor, factor^2, ...
  }
  return sizes;
}

Options Options::with_compressor(const std::string& spec) const {
  Options one = *this;
  one.compressor = spec;
  one.delta = is_delta(spec);
  one.delta_on_gpu = CLI::detail::to_lower(spec) == "delta:share=gpu";
  return one;
}

Config Options::apply(Config config) const {
  if (!algorithm.empty()) config.algorithm = algorithm;
  if (!transport.empty()) config.transport = transport;
  if (timeout_ms > 0) config.timeout = std::chrono::milliseconds(timeout_ms);
  return config;
}

ParsedOptions parse_options(const std::vector<std::string>& arguments) {
  ParsedOptions parsed;
  Words words;
  CLI::App app("Measures a collective and checks its results, or finds a job's slow hosts.",
               "tersum-perf");
  app.footer(
      "Time is the median over the calls of the slowest rank's time. algbw = size / time; busbw =\n"
      "algbw * 2(n-1)/n for allreduce, (n-1)/n for reducescatter, allgather and alltoall, 1 for\n"
      "others. Sizes are whole buffers (all ranks' parts together). Start it alone, or under\n"
      "tersum-run, mpirun, torchrun or srun. Exit code: 0, 1 if a result is wrong or a call\n"
      "fails, 2 for a wrong command line.\n\n"
      "links prints the bandwidth and the latency between every two hosts, and names the hosts\n"
      "and links that are far from the median.\n\n"
      "These flags are not those of nccl-tests. There -n counts iterations and -i is a step in\n"
      "bytes; here -n counts ranks and -i iterations. -g and -c do not exist here. For command\n"
      "lines of nccl-tests use tersum-nccl-tests.");
  app.set_version_flag("--version", std::string("tersum-perf ") + version());
  add_options(app, parsed.options, words);
  try {
    app.parse(std::vector<std::string>(arguments.rbegin(), arguments.rend()));
    words.has_dtype = app.count("--dtype") > 0;
    take_collective(words);
    parsed.options.links = words.collective == "links";
    if (parsed.options.links) {
      check_options_of_links(app);
    } else {
      interpret(words, parsed.options);
    }
  } catch (const CLI::ExtrasError& error) {
    parsed.exit_code = kUsageExitCode;
    parsed.text = "tersum-perf: " + one_line(error.what()) +
                  "; --help lists all options, and tersum-nccl-tests takes those of nccl-tests\n";
  } catch (const CLI::ParseError& error) {
    std::ostringstream output, complaint;
    parsed.exit_code = app.exit(error, output, complaint) == 0 ? 0 : kUsageExitCode;
    parsed.text = parsed.exit_code == 0
                      ? output.str()
                      : "tersum-perf: " + one_line(error.what()) + "; --help lists all options\n";
  } catch (const Error& error) {
    parsed.exit_code = kUsageExitCode;
    parsed.text = "tersum-perf: " + one_line(error.status().message()) + "\n";
  }
  return parsed;
}

}  // namespace tersum::perf
