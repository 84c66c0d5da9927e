#include "src/session/host.hpp"

#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <boost/asio/ip/host_name.hpp>
#include <fstream>
#include <limits>
#include <optional>
#include <sstream>
#include <thread>
#include <vector>

#include "transport/control/launch.hpp"

namespace tersum {
namespace {

constexpr std::uint64_t kNoLimit = std::numeric_limits<std::uint64_t>::max();

/// The number behind `name` in a file of such lines; without a name, the file's first word.
std::optional<std::uint64_t> number_in(const std::filesystem::path& file,
                                       const std::string& name = {}) {
  std::ifstream in(file);
  for (std::string line; std::getline(in, line);) {
    std::uint64_t number = 0;
    if (!name.empty() && !line.starts_with(name + " ") && !line.starts_with(name + "\t")) continue;
    if (std::istringstream(line.substr(name.size())) >> number) return number;
  }
  return std::nullopt;
}

/// What the limit of one control group leaves, in either version of them.
std::uint64_t room_in(const std::filesystem::path& group, bool is_second) {
  const auto limit = number_in(group / (is_second ? "memory.max" : "memory.limit_in_bytes"));
  if (!limit) return kNoLimit;
  std::uint64_t used =
      number_in(group / (is_second ? "memory.current" : "memory.usage_in_bytes")).value_or(0);
  for (const std::string files : {"active_file", "inactive_file"}) {
    const auto cached = number_in(group / "memory.stat", is_second ? files : "total_" + files);
    used -= std::min(used, cached.value_or(0));
  }
  return *limit - std::min(*limit, used);
}

struct ControlGroup {
  std::filesystem::path folder;
  bool is_second = false;  ///< of the two versions of control groups
};

/// The control groups whose `controller` can limit this process: its own, and all above that.
std::vector<ControlGroup> groups_of(const std::string& controller,
                                    const std::filesystem::path& cgroup,
                                    const std::filesystem::path& proc) {
  // A container may see its own group at the top, under the name that it has outside.
  std::vector<ControlGroup> groups{{cgroup, true}, {cgroup / controller, false}};
  std::ifstream lines(proc / "self/cgroup");
  for (std::string line; std::getline(lines, line);) {  // as in "3:cpu,cpuacct:/slurm/job_7"
    const std::size_t first = line.find(':') + 1, second = line.find(':', first);
    const std::string controllers = "," + line.substr(first, second - first) + ",";
    const bool is_second = line.starts_with("0::");
    if (!is_second && !controllers.contains("," + controller + ",")) continue;
    std::filesystem::path group = is_second ? cgroup : cgroup / controller;
    for (const auto& part : std::filesystem::path(line.substr(second + 1)).relative_path())
      groups.push_back({group /= part, is_second});
  }
  return groups;
}

/// Whether the process that has started all ranks of this machine has this affinity mask too. Then
/// they have inherited it, and share its cores. A script around one rank is not that process.
bool is_the_launchers(const cpu_set_t& mask, const std::filesystem::path& proc) {
  const std::string variable = transport::local_ranks(transport::process_environment()).variable;
  std::uint64_t ancestor = number_in(proc / "self/status", "PPid:").value_or(0);
  while (ancestor > 0 && transport::was_started_with(proc / std::to_string(ancestor), variable))
    ancestor = number_in(proc / std::to_string(ancestor) / "status", "PPid:").value_or(0);
  cpu_set_t its;
  return ancestor > 0 &&
         ::sched_getaffinity(static_cast<pid_t>(ancestor), sizeof(its), &its) == 0 &&
         CPU_EQUAL(&mask, &its);
}

}  // namespace

std::string kernel_id() {
  std::string id;
  for (const char* file : {"/proc/sys/kernel/random/boot_id", "/etc/machine-id"}) {
    std::string line;
    std::ifstream in(file);
    if (std::getline(in, line)) id += line + ":";
  }
  return id;
}

std::string machine_id() {
  std::string id = kernel_id();
  for (const char* space : {"/proc/self/ns/pid", "/proc/self/ns/ipc"}) {
    std::error_code unknown;
    id += std::filesystem::read_symlink(space, unknown).string() + ":";
  }
  return id + boost::asio::ip::host_name();
}

cpu_set_t cores_listed_in(const std::filesystem::path& file) {
  cpu_set_t cores{};
  std::ifstream in(file);
  for (std::string range; std::getline(in, range, ',');) {
    std::istringstream words(range);
    std::size_t first = 0;
    std::size_t last = 0;
    char dash = 0;
    if (!(words >> first)) continue;
    if (!(words >> dash >> last)) last = first;
    for (std::size_t core = first; core <= last && core < CPU_SETSIZE; ++core)
      CPU_SET(core, &cores);
  }
  return cores;
}

int usable_cores(const std::filesystem::path& cgroup, const std::filesystem::path& proc) {
  auto cores = static_cast<long>(std::thread::hardware_concurrency());
  for (const auto& [group, is_second] : groups_of("cpu", cgroup, proc)) {
    long quota = 0, period = 0;  // no number, or -1: no quota
    if (is_second) {
      std::ifstream(group / "cpu.max") >> quota >> period;
    } else {
      std::ifstream(group / "cpu.cfs_quota_us") >> quota;
      std::ifstream(group / "cpu.cfs_period_us") >> period;
    }
    if (quota > 0 && period > 0) cores = std::min(cores, std::max(1L, quota / period));
  }
  return static_cast<int>(cores);
}

int share_of_cores(int ranks, const std::filesystem::path& cgroup,
                   const std::filesystem::path& proc) {
  ranks = std::max(ranks, 1);
  int cores = usable_cores(cgroup, proc);
  // The cores of a control group show in the affinity mask too, but ranks may each have a part.
  for (const auto& [group, is_second] : groups_of("cpuset", cgroup, proc)) {
    const char* const file = is_second ? "cpuset.cpus.effective" : "cpuset.effective_cpus";
    const cpu_set_t listed = cores_listed_in(group / file);
    if (CPU_COUNT(&listed) > 0) cores = std::min(cores, CPU_COUNT(&listed));
  }
  int share = cores / ranks;
  if (cpu_set_t bound; ::sched_getaffinity(0, sizeof(bound), &bound) == 0) {
    share = std::min(share, CPU_COUNT(&bound) / (is_the_launchers(bound, proc) ? ranks : 1));
  }
  return std::max(share, 1);
}

/// A single thread for sockets would only add its wake-ups to the engine's work.
ThreadCounts thread_counts(int setting, int cores) {
  constexpr int kMost = 8;  // so many fill 100 Gbit/s
  const int count = setting >= 0 ? setting : std::clamp(cores / 2, 1, kMost);
  return {count, count > 1 ? std::min(count, kMost) : 0};
}

std::uint64_t free_memory_of_machine(const std::filesystem::path& proc) {
  const auto available = number_in(proc / "meminfo", "MemAvailable:");
  return available ? *available * 1024
                   : static_cast<std::uint64_t>(::sysconf(_SC_AVPHYS_PAGES)) *
                         static_cast<std::uint64_t>(::getpagesize());
}

std::uint64_t free_memory(const std::filesystem::path& cgroup, const std::filesystem::path& proc) {
  std::uint64_t room = free_memory_of_machine(proc);
  for (const auto& [group, is_second] : groups_of("memory", cgroup, proc))
    room = std::min(room, room_in(group, is_second));
  return room;
}

}  // namespace tersum
