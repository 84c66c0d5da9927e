#include "src/session/host.hpp"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <fstream>
#include <thread>

namespace tersum {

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

}  // namespace tersum
