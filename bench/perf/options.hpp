// The command line of tersum-perf.
#pragma once

#include <cstddef>
#include <string>
#include <utility>
#include <vector>

#include "perf/problem.hpp"
#include "tersum/config.hpp"

namespace tersum::perf {

/// Exit code for a wrong command line.
inline constexpr int kUsageExitCode = 2;

/// The command line does not fit the job; thrown on all ranks.
class UsageError : public Error {
 public:
  explicit UsageError(std::string what) : Error(Code::InvalidArgument, std::move(what)) {}
};

/// Says what follows each timed call. Calls on host memory are always waited for.
enum class Blocking { No, TimedBarrier, Wait, UntimedBarrier };

struct Options {
  bool links = false;  ///< It measures the links between hosts, and `collective` is null.
  const CollectiveTraits* collective = nullptr;
  int ranks = 0;  ///< -n: start that many here; 0: join the launcher's job, or choose without one
  std::size_t min_bytes = 4;
  std::size_t max_bytes = 16u << 20;
  std::size_t factor = 4;
  int iterations = 20;
  int warmup = 5;
  DType dtype = DType::Float32;
  ReduceOp op = ReduceOp::Sum;
  int root = 0;
  bool check = true;
  bool out_of_place = true;  ///< false also where the collective has no such form
  bool in_place = true;
  bool may_spoil = false;     ///< CallOptions::may_spoil, ExchangeOptions::in_place
  std::string algorithm;      ///< empty: TERSUM_ALGORITHM
  std::string transport;      ///< empty: TERSUM_TRANSPORT
  std::string compressor;     ///< the one of `compressors` that is measured; empty: none
  std::string load;           ///< shared library with compressors; empty: none
  bool device = false;        ///< tensors in GPU memory, rank r on GPU r % GPUs
  bool graph = false;         ///< device: calls are captured into a graph
  bool compare_nccl = false;  ///< device: NCCL's calls on the same buffers, in turn with ours
  std::string nccl_library;   ///< its file; empty: searched for
  std::string json;           ///< file for rank 0's results; empty: none
  std::string svg;            ///< file for their charts; empty: none
  int timeout_ms = 0;         ///< 0: TERSUM_TIMEOUT_MS
  bool delta = false;         ///< A compressor is `delta`, which is none of the registry.
  bool delta_on_gpu = false;  ///< It keeps its copies in GPU memory.
  double changed = 0.05;      ///< The share of the weights that differ from call to call.

  std::vector<std::string> compressors;  ///< All that are compared with the dense call.
  bool all_compressors = false;          ///< They come from `--compressor all`.

  // Only tersum-nccl-tests sets these.
  std::size_t step_bytes = 0;      ///< Unless it is 0, sizes grow by it and not by the factor.
  std::size_t part_alignment = 1;  ///< See Problem.
  int check_passes = 1;
  int batches = 7;  ///< A GPU runs so many batches of `iterations` calls.
  Blocking blocking = Blocking::No;

  /// Sizes in bytes from min to max, by factor. A barrier has one size, 0.
  std::vector<std::size_t> sizes() const;
  /// Returns the options for measuring one of `compressors`.
  Options with_compressor(const std::string& spec) const;
  /// `config` with what the command line says.
  Config apply(Config config) const;
};

/// Outcome of reading a command line: options, or text to print and an exit code.
struct ParsedOptions {
  Options options;
  int exit_code = -1;  ///< -1: go on
  std::string text;    ///< for stdout if exit_code is 0, else one line for stderr
};

/// Reads the arguments without the program's name.
ParsedOptions parse_options(const std::vector<std::string>& arguments);

}  // namespace tersum::perf
