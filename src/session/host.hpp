// What a rank needs to know of the machine or container that it runs in.
#pragma once

#include <filesystem>
#include <string>

namespace tersum {

/// Equal for processes that can share memory. Two containers may have one kernel and one name, so
/// their namespaces are a part of it.
std::string machine_id();

/// The machine's cores, or fewer if the control group of `cgroup` has a quota.
int usable_cores(const std::filesystem::path& cgroup = "/sys/fs/cgroup");

}  // namespace tersum
