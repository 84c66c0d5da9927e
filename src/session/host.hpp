// What a rank needs to know of the machine or container that it runs in.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>

namespace tersum {

/// Equal for processes that can share memory. Two containers may have one kernel and one name, so
/// their namespaces are a part of it.
std::string machine_id();

/// The machine's cores, or fewer if the control group of `cgroup` has a quota.
int usable_cores(const std::filesystem::path& cgroup = "/sys/fs/cgroup");

/// Bytes that this process can still take: what the machine has available, or less under the limit
/// of its control group or of one above that. Cached files count as free.
std::uint64_t free_memory(const std::filesystem::path& cgroup = "/sys/fs/cgroup",
                          const std::filesystem::path& proc = "/proc");

}  // namespace tersum
