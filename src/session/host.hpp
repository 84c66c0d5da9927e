// What a rank needs to know of the machine or container that it runs in.
#pragma once

#include <sched.h>

#include <cstdint>
#include <filesystem>
#include <string>

namespace tersum {

/// Equal for the processes of one machine, in whatever container. Empty if the kernel does not say.
std::string kernel_id();

/// Equal for processes that can share memory. Two containers may have one kernel and one name, so
/// their namespaces are a part of it.
std::string machine_id();

/// Returns the cores that a file lists, as in "0-3,8". There are none if there is no such file.
cpu_set_t cores_listed_in(const std::filesystem::path& file);

/// The machine's cores, or fewer if this process's control group or one above it has a quota.
int usable_cores(const std::filesystem::path& cgroup = "/sys/fs/cgroup",
                 const std::filesystem::path& proc = "/proc");

/// One rank's fair part of the cores, where `ranks` of them share this machine. It is no more than
/// the process is bound to, and only a part of that if all ranks have inherited one affinity mask.
int share_of_cores(int ranks, const std::filesystem::path& cgroup = "/sys/fs/cgroup",
                   const std::filesystem::path& proc = "/proc");

/// The threads of a rank beside its engine's.
struct ThreadCounts {
  int compression = 1;
  int sockets = 0;  ///< 0: the engine's thread drives them
};
/// For TERSUM_THREADS=`setting`, in a rank that has so many cores.
ThreadCounts thread_counts(int setting, int cores);

/// Returns the bytes that the machine has available, for all its containers together.
std::uint64_t free_memory_of_machine(const std::filesystem::path& proc = "/proc");

/// Bytes that this process can still take: what the machine has available, or less under the limit
/// of its control group or of one above that. Cached files count as free.
std::uint64_t free_memory(const std::filesystem::path& cgroup = "/sys/fs/cgroup",
                          const std::filesystem::path& proc = "/proc");

}  // namespace tersum
