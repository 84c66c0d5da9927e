// A job on several hosts: starts an agent on each, through ssh, and ends them together.
#pragma once

#include <chrono>
#include <string>
#include <vector>

#include "src/tools/run/hosts.hpp"
#include "src/tools/run/job.hpp"

namespace tersum::tools {

struct LaunchOptions {
  std::vector<Host> hosts;
  std::vector<std::string> ssh;        ///< the user's options for ssh
  std::vector<std::string> arguments;  ///< of tersum-run; each agent parses them again
  std::string version;
  std::chrono::milliseconds start_timeout{60'000};  ///< until all hosts must have answered
};

/// Runs the job and returns an exit code as run_job() does, or ssh's 255 if a host is lost or
/// cannot be reached. Call it once in a process without threads.
int run_on_hosts(const LaunchOptions& launch, const JobOptions& job);

}  // namespace tersum::tools
