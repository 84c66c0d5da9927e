// Measured training steps.
#pragma once

#include <chrono>
#include <optional>
#include <streambuf>
#include <string>
#include <vector>

#include "src/planner/traced_gradient.hpp"
#include "src/tools/plan/recorded_job.hpp"

namespace tersum::tools {

using planner::TracedGradient;

/// Times in a file stay below this, so that sums of them fit 64 bits.
inline constexpr double kLongestStepNs = 1e17;

/// The rank of a timeline that computes longest in a step. All is 0 for a table.
struct SlowestRank {
  int rank = 0;
  double compute_ms = 0;
  double usual_ms = 0;  ///< of the median rank
};

/// What a file tells apart from its gradients.
struct TraceFacts {
  SlowestRank slowest;
  /// None for a table, and for a timeline without optimizer steps.
  std::optional<RecordedJob> job;
  /// A message about a table's row of totals, or empty.
  std::string remark;
};

/// The gradients of a backward pass in the order in which it makes them. `path` is what
/// TERSUM_TRACE has recorded (the directory or a file of it, *.json), or a table (see table.hpp)
/// with one of these sets of columns:
///
///   name, numel, gap_us                               in backward order
///   op, param_bytes, bwd_ms, fwd_ms                   in forward order, also ops without parameters
///   layer, bytes, ig_cycles, wg_cycles, fwd_cycles    in forward order, at 1 GHz
///   name, numel, fwd_flops_per_sample                 in forward order, operations in place of times
///
/// Where one of the passes is missing, the backward pass takes twice as long as the forward pass.
/// With `compute`, both passes together are stretched to that time, unless the timeline has optimizer
/// steps, which JobModel stretches. Error InvalidArgument names the
/// line that is wrong, or what is missing. A table has at most 16 MiB, a timeline 4 GiB.
std::vector<TracedGradient> read_trace(const std::string& path,
                                       std::optional<std::chrono::nanoseconds> compute = {},
                                       TraceFacts* facts = nullptr);

/// The same from a timeline alone: medians over its steps, each as on its slowest rank. The
/// forward pass begins when the program has waited for the last gradient, and spends its time as the
/// backward pass does.
std::vector<TracedGradient> read_timeline(const std::string& path, TraceFacts* facts = nullptr);

/// Both readers, for the bytes of the file `path`.
std::vector<TracedGradient> parse_table(std::string bytes, const std::string& path,
                                        bool may_count_operations, std::string* remark = nullptr);
std::vector<TracedGradient> parse_timeline(std::streambuf& bytes, const std::string& path,
                                           TraceFacts* facts = nullptr);

}  // namespace tersum::tools
