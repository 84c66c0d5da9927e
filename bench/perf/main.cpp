// tersum-perf: time, bandwidth and correctness of a collective, or the links between a job's hosts.
#include <string>
#include <vector>

#include "perf/links/table.hpp"
#include "perf/options.hpp"
#include "perf/start.hpp"
#include "perf/sweep.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {
namespace {

int run(const std::vector<std::string>& arguments, Config config, const transport::Launch& launch) {
  const ParsedOptions parsed = parse_options(arguments);
  const Options& options = parsed.options;
  if (parsed.exit_code >= 0) return answer(launch.rank, parsed.exit_code, parsed.text);
  if (launch.source == "single") return start_ranks(options.ranks, "-n", options.device, arguments);
  // Changes travel only between hosts, so on a single machine each rank stands for a host.
  if (options.delta && launch.local_size == launch.size && config.host_id.empty()) {
    config.host_id = "rank-" + std::to_string(launch.rank);
  }
  auto communicator = Communicator::connect(options.apply(config));
  if (options.ranks > 0 && options.ranks != communicator.size()) {
    throw UsageError("-n " + std::to_string(options.ranks) + ": the launcher has started " +
                     std::to_string(communicator.size()) + " already; leave -n out");
  }
  if (!options.links) return run_sweep(communicator, options) ? 0 : 1;
  run_links(communicator, options);
  return 0;
}

}  // namespace
}  // namespace tersum::perf

int main(int count, char** words) {
  const std::vector<std::string> arguments(words + 1, words + count);
  return tersum::perf::run_program("tersum-perf", [&](const auto& config, const auto& launch) {
    return tersum::perf::run(arguments, config, launch);
  });
}
