// tersum-nccl-tests: runs command lines of NVIDIA's nccl-tests on Tersum's collectives.
#include <string>
#include <vector>

#include "perf/environment.hpp"
#include "perf/gpu/device.hpp"
#include "perf/nccl_tests/command.hpp"
#include "perf/nccl_tests/table.hpp"
#include "perf/start.hpp"
#include "perf/sweep.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf::nccl_tests {
namespace {

/// A pasted -e 8G was meant for GPUs, and must not starve a small host's other programs.
constexpr double kShareOfMemory = 0.5;

int least_of(Communicator& world, int number) {
  world.all_reduce(&number, &number, 1, DType::Int32, ReduceOp::Min).wait();
  return number;
}

void choose_device(Communicator& world, Command& command) {
  Options& options = command.options;
  const bool only_on_host = options.collective->collective == Collective::SendReceive;
  if (command.device == "cuda" && only_on_host) {
    throw UsageError("--device cuda does not go with " + command.test);
  }
  options.device = command.device == "cuda";
  if (command.device == "auto" && !only_on_host) {
    options.device = least_of(world, has_device() ? 1 : 0) == 1;
  }
  if (options.graph && !options.device) {
    throw UsageError("-G needs tensors on GPUs, and these are in host memory; leave it out");
  }
}

void check_group_size(const Command& command, int smallest) {
  if (command.root.value_or(0) >= smallest) {
    throw UsageError("-r " + std::to_string(*command.root) + ": ranks go up to " +
                     std::to_string(smallest - 1));
  }
  if (command.options.collective->collective == Collective::SendReceive && smallest < 2) {
    throw UsageError(command.test + " needs at least 2 ranks in a group: use -g 2 or a launcher");
  }
}

/// On GPUs the library only adds and multiplies unsigned integers of 32 and 64 bits.
bool is_supported(const Options& options, DType dtype, ReduceOp op) {
  const bool is_wide_unsigned = dtype == DType::UInt32 || dtype == DType::UInt64;
  return !options.device || !is_wide_unsigned || op == ReduceOp::Sum || op == ReduceOp::Product;
}

/// Returns a line that names the pairs of type and operator that are left out, if there are any.
std::string note_on_operators(const Command& command) {
  std::string pairs;
  for (const DType dtype : command.dtypes) {
    for (const ReduceOp op : command.ops) {
      if (is_supported(command.options, dtype, op)) continue;
      pairs += (pairs.empty() ? "-d " : ", -d ") + std::string(name_of(dtype)) + " -o " +
               std::string(name_of(op));
    }
  }
  if (pairs.empty()) return {};
  if (command.dtypes.size() * command.ops.size() == 1) {
    throw UsageError(pairs + " is not supported on GPUs; add --device host");
  }
  return "# left out, because they are not supported on GPUs: " + pairs + "\n";
}

/// Only calls through peer memory can be captured.
void check_graph(Communicator& world, const Communicator& group) {
  const bool captures = group.size() == 1 || uses_peer_memory(group);
  if (least_of(world, captures ? 1 : 0) == 1) return;
  throw UsageError("-G needs GPUs of one host with access to each other's memory; leave it out");
}

/// Returns true if the test has passed.
bool run_test(Communicator& world, Command& command, std::optional<int> color) {
  choose_device(world, command);
  Communicator group = color ? world.split(*color, world.rank()) : world;
  const int smallest = least_of(world, group.size());
  check_group_size(command, smallest);
  const Environment environment = gather_environment(world, command.options);
  std::string notes = fit_sizes_to_memory(world, environment, kShareOfMemory, command.options);
  if (command.options.graph) check_graph(world, group);
  notes += note_on_operators(command);
  if (color) {
    notes += "# NCCL_TESTS_SPLIT: bandwidths are those of one group; that of rank 0 has " +
             std::to_string(group.size()) + " of the ranks\n";
  }
  if (world.size() == 1) notes += "# a single rank sends nothing: use -g 2, or a launcher\n";
  Table table(world, command, environment, group.size(), notes);

  Options options = command.options;
  const int first_root = command.root.value_or(0), last_root = command.root.value_or(smallest - 1);
  for (const DType dtype : command.dtypes) {
    options.dtype = dtype;
    for (const ReduceOp op : command.ops) {
      if (!is_supported(options, dtype, op)) continue;
      options.op = op;
      for (options.root = first_root; options.root <= last_root; ++options.root) {
        for (int cycle = 0; command.cycles == 0 || cycle++ < command.cycles;) {
          measure_sizes(group, options, environment,
                        [&](const Row& row) { table.add(options, row); });
        }
      }
    }
  }
  return table.finish();
}

int run(std::vector<std::string> arguments, const Config& config, const transport::Launch& launch) {
  Command command = parse_command(arguments);
  if (command.exit_code >= 0) return answer(launch.rank, command.exit_code, command.text);
  const std::optional<int> color = group_of(launch.rank);
  if (launch.source == "single") {
    arguments.insert(arguments.end(), {"-t", "1", "-g", "1"});  // The last value of a flag counts.
    const bool on_gpus = command.device != "host" && gpus_of_this_host() > 0;
    return start_ranks(command.ranks, "-g", on_gpus, arguments);
  }
  if (command.ranks > 1) {
    return answer(launch.rank, kUsageExitCode,
                  "tersum-nccl-tests: " + command.ranks_flags +
                      ": each process of a launcher is one rank; let it start " +
                      std::to_string(command.ranks * launch.size) +
                      " processes, and leave -g and -t at 1\n");
  }
  auto world = Communicator::connect(command.options.apply(config));
  return run_test(world, command, color) ? 0 : 1;
}

}  // namespace
}  // namespace tersum::perf::nccl_tests

int main(int count, char** words) {
  using tersum::perf::run_program;
  const std::vector<std::string> arguments(words + 1, words + count);
  return run_program("tersum-nccl-tests", [&](const auto& config, const auto& launch) {
    return tersum::perf::nccl_tests::run(arguments, config, launch);
  });
}
