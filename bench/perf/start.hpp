// What tersum-perf and tersum-nccl-tests share: they start their own ranks, or join a launcher's.
#pragma once

#include <algorithm>
#include <cctype>
#include <cstdio>
#include <exception>
#include <filesystem>
#include <functional>
#include <string>
#include <thread>
#include <vector>

#include "perf/options.hpp"
#include "src/tools/print.hpp"
#include "src/tools/run/job.hpp"
#include "src/tools/standard_streams.hpp"
#include "transport/control/launch.hpp"

namespace tersum::perf {

/// Counts the GPUs without CUDA, whose threads a process that starts ranks must not have.
inline int gpus_of_this_host() {
  std::error_code none;
  int gpus = 0;
  for (const auto& file : std::filesystem::directory_iterator("/dev", none)) {
    const std::string name = file.path().filename();
    gpus += name.starts_with("nvidia") && std::isdigit(name.back()) != 0 ? 1 : 0;
  }
  return gpus;
}

/// Starts this program again as `ranks` ranks, and returns the job's exit code.
///
/// With 0 ranks it starts one for each GPU, or for every two cores, but from two to eight. It then
/// says that `flag` would have set their number.
inline int start_ranks(int ranks, const char* flag, bool on_gpus,
                       const std::vector<std::string>& arguments) {
  tools::JobOptions job;
  job.ranks = ranks;
  if (ranks == 0) {
    const auto cores = static_cast<int>(std::thread::hardware_concurrency());
    job.ranks = std::clamp(on_gpus ? gpus_of_this_host() : cores / 2, 2, 8);
    tools::print("# No launcher and no {}: starting {} ranks on this host\n", flag, job.ranks);
    std::fflush(stdout);
  }
  job.prefix = false;
  job.command = {std::filesystem::read_symlink("/proc/self/exe").string()};
  job.command.insert(job.command.end(), arguments.begin(), arguments.end());
  return tools::run_job(job);
}

/// Prints help or a refusal. All ranks have the same command line, so only the first one does.
inline int answer(int rank, int exit_code, const std::string& text) {
  if (rank == 0) std::fputs(text.c_str(), exit_code == 0 ? stdout : stderr);
  return exit_code;
}

/// Runs `body` with the settings and this process's place in its job. Returns the exit code.
inline int run_program(const char* program,
                       const std::function<int(Config, const transport::Launch&)>& body) {
  tools::open_standard_streams();
  int rank = 0, exit_code = 1;
  const auto complain = [&](std::string what) {
    std::ranges::replace(what, '\n', ' ');
    std::fprintf(stderr, "%s: rank %d: %s\n", program, rank, what.c_str());
  };
  try {
    const Config config = Config::from_environment();
    const transport::Launch launch = transport::detect_launch(
        {config.rank, config.size, config.local_rank, config.local_size, config.root},
        transport::process_environment());
    rank = launch.rank;
    exit_code = body(config, launch);
  } catch (const UsageError& error) {
    if (rank == 0) complain(error.status().message());
    exit_code = kUsageExitCode;
  } catch (const std::exception& error) {
    complain(error.what());
  }
  return tools::exit_code_after_output(program, exit_code);
}

}  // namespace tersum::perf
