#include "transport/ucx/ptracer.hpp"

#include <sys/prctl.h>

#include <algorithm>
#include <array>
#include <fstream>
#include <string_view>

#include "transport/control/launch.hpp"
#include "transport/host/processes.hpp"

namespace tersum::transport {
namespace {

/// Programs, and modules of Python, that start the ranks of one job and nothing else.
constexpr auto kLaunchers = std::to_array<std::string_view>(
    {"rank-guard",  // the process of tersum-run that starts the ranks
     "torchrun", "pt_elastic", "torch.distributed.run", "torch.distributed.launch", "accelerate",
     "accelerate.commands.launch", "deepspeed.launcher.launch", "mpirun", "mpiexec",
     "mpirun.openmpi", "mpiexec.openmpi", "orterun", "orted", "prterun", "prted", "hydra_pmi_proxy",
     "slurmstepd"});

bool is_launcher(const Ancestor& process) {
  const auto is_listed = [](std::string_view path) {
    return std::ranges::count(kLaunchers, path.substr(path.rfind('/') + 1)) > 0;
  };
  if (is_listed(process.name)) return true;
  if (!process.name.starts_with("python") || process.arguments.empty()) return false;
  const auto script = std::find_if(process.arguments.begin() + 1, process.arguments.end(),
                                   [](const std::string& word) { return !word.starts_with('-'); });
  return script != process.arguments.end() && is_listed(*script);
}

}  // namespace

void admit_the_job() {
  const LocalRanks ranks = local_ranks(process_environment());
  if (ranks.count < 2) return;
  for (const Ancestor& process : ancestors()) {
    if (is_launcher(process)) {  // without Yama the call fails, and is not needed
      (void)::prctl(PR_SET_PTRACER, static_cast<unsigned long>(process.pid));
      return;
    }
    // Only a script around this one rank may stand between it and its launcher.
    if (!was_started_with("/proc/" + std::to_string(process.pid), ranks.variable)) return;
  }
}

bool yama_asks_for_permission() {
  int scope = 0;
  std::ifstream("/proc/sys/kernel/yama/ptrace_scope") >> scope;
  return scope == 1;
}

}  // namespace tersum::transport
