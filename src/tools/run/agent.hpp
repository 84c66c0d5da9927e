// `tersum-run --agent`: runs one host's ranks of a job that has several hosts.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "src/tools/run/job.hpp"

namespace tersum::tools {

/// Takes its directory, variables and the launcher's command line from the standard input, and
/// gives that line to `parse`. Starts the ranks once all hosts are ready. Returns as run_job().
int run_agent(const std::string& version,
              const std::function<JobOptions(const std::vector<std::string>&)>& parse);

}  // namespace tersum::tools
