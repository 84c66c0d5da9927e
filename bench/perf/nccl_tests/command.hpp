// The command line of tersum-nccl-tests, whose flags are those of NVIDIA's nccl-tests.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "perf/options.hpp"

namespace tersum::perf::nccl_tests {

/// Says whose time is reported. The values are those of the flag -a.
enum class Reported { FirstRank, Average, Fastest, Slowest };

struct Command {
  int exit_code = -1;  ///< Unless it is -1, print `text` and exit with it.
  std::string text;

  std::string test;  ///< As "all_reduce_perf".
  /// Its dtype, op and root are set for each pass, from the lists below.
  Options options;
  std::vector<DType> dtypes;
  std::vector<ReduceOp> ops;
  std::optional<int> root;  ///< Without one, each rank is the root in turn.
  int ranks = 0;            ///< It is -t times -g, or 0 if neither is given.
  std::string ranks_flags;  ///< As "-g 8".
  int cycles = 1;           ///< With 0 there is no end.
  Reported reported = Reported::Average;
  bool timestamps = false;
  std::optional<double> min_bandwidth;  ///< It is NCCL_TESTS_MIN_BW, in GB/s.
  std::string device = "auto";          ///< Or "host", or "cuda".
};

/// Reads the arguments without the program's name.
Command parse_command(const std::vector<std::string>& arguments);

/// Returns the names that nccl-tests uses.
std::string_view name_of(DType dtype);
std::string_view name_of(ReduceOp op);

/// Returns the number of the group that NCCL_TESTS_SPLIT or NCCL_TESTS_SPLIT_MASK gives this rank,
/// or nothing if neither is set. Throws UsageError if the variable cannot be read.
std::optional<int> group_of(int rank);

}  // namespace tersum::perf::nccl_tests
