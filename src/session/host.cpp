#include "src/session/host.hpp"

#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <fstream>
#include <limits>
#include <optional>
#include <sstream>
#include <thread>

namespace tersum {
namespace {

constexpr std::uint64_t kNoLimit = std::numeric_limits<std::uint64_t>::max();

/// The number behind `name` in a file of such lines; without a name, the file's first word.
std::optional<std::uint64_t> number_in(const std::filesystem::path& file,
                                       const std::string& name = {}) {
  std::ifstream in(file);
  for (std::string line; std::getline(in, line);) {
    std::uint64_t number = 0;
    if (!name.empty() && !line.starts_with(name + " ")) continue;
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

/// How many cores a file lists, as in "0-3,8". 0 if there is no such file.
int cores_listed_in(const std::filesystem::path& file) {
  std::ifstream in(file);
  int count = 0;
  for (std::string range; std::getline(in, range, ',');) {
    std::istringstream words(range);
    int first = 0;
    int last = 0;
    char dash = 0;
    if (words >> first) count += words >> dash >> last ? last - first + 1 : 1;
  }
  return count;
}

}  // namespace

std::string machine_id() {
  std::string id;
  for (const char* file : {"/proc/sys/kernel/random/boot_id", "/etc/machine-id"}) {
    std::string line;
    std::ifstream in(file);
    if (std::getline(in, line)) id += line + ":";
  }
  for (const char* space : {"/proc/self/ns/pid", "/proc/self/ns/ipc"}) {
    std::error_code unknown;
    id += std::filesystem::read_symlink(space, unknown).string() + ":";
  }
  std::array<char, 256> name{};
  (void)::gethostname(name.data(), name.size() - 1);
  return id + name.data();
}

int usable_cores(const std::filesystem::path& cgroup) {
  const auto cores = static_cast<long>(std::thread::hardware_concurrency());
  long quota = 0, period = 0;  // no number, or -1: no quota
  if (std::ifstream second(cgroup / "cpu.max"); second) {
    second >> quota >> period;
  } else {
    std::ifstream(cgroup / "cpu/cpu.cfs_quota_us") >> quota;
    std::ifstream(cgroup / "cpu/cpu.cfs_period_us") >> period;
  }
  if (quota <= 0 || period <= 0) return static_cast<int>(cores);
  return static_cast<int>(std::min(cores, std::max(1L, quota / period)));
}

int share_of_cores(int ranks, const std::filesystem::path& cgroup) {
  int cores = usable_cores(cgroup);
  for (const char* file : {"cpuset.cpus.effective", "cpuset/cpuset.effective_cpus"}) {
    if (const int listed = cores_listed_in(cgroup / file); listed > 0) {
      cores = std::min(cores, listed);
    }
  }
  int share = cores / std::max(ranks, 1);
  if (cpu_set_t bound; ::sched_getaffinity(0, sizeof(bound), &bound) == 0) {
    share = std::min(share, CPU_COUNT(&bound));
  }
  return std::max(share, 1);
}

/// A single thread for sockets would only add its wake-ups to the engine's work.
ThreadCounts thread_counts(int setting, int cores) {
  constexpr int kMost = 8;  // so many fill 100 Gbit/s
  const int count = setting >= 0 ? setting : std::clamp(cores / 2, 1, kMost);
  return {count, count > 1 ? std::min(count, kMost) : 0};
}

std::uint64_t free_memory(const std::filesystem::path& cgroup, const std::filesystem::path& proc) {
  const auto available = number_in(proc / "meminfo", "MemAvailable:");
  std::uint64_t room = available ? *available * 1024
                                 : static_cast<std::uint64_t>(::sysconf(_SC_AVPHYS_PAGES)) *
                                       static_cast<std::uint64_t>(::getpagesize());
  std::ifstream groups(proc / "self/cgroup");
  for (std::string line; std::getline(groups, line);) {
    const bool is_second = line.starts_with("0::");
    if (!is_second && line.find(":memory:") == std::string::npos) continue;
    // A container may see its own group at the top, under the name that it has outside.
    std::filesystem::path group = is_second ? cgroup : cgroup / "memory";
    room = std::min(room, room_in(group, is_second));
    const std::filesystem::path own = line.substr(line.find(':', line.find(':') + 1) + 1);
    for (const auto& part : own.relative_path())
      room = std::min(room, room_in(group /= part, is_second));
  }
  return room;
}

}  // namespace tersum
