// Host memory for the copies of weights.
#pragma once

#include <sys/types.h>

#include <cstddef>
#include <filesystem>
#include <functional>
#include <optional>
#include <span>

namespace tersum::delta {

/// Returns the NUMA node of the PCI device with this folder in sysfs, if the system names one.
std::optional<int> numa_node_in(const std::filesystem::path& device);

/// Calls `action`, which must not throw, in a new thread on the cores of a NUMA node, and waits for
/// it. Returns false, without that call, if the process may use none of those cores.
bool run_on_node(int node, const std::function<void()>& action,
                 const std::filesystem::path& nodes = "/sys/devices/system/node");

/// Takes newly mapped `pages` from a NUMA node, while that has room. Without a node, or if the
/// process may not run there, they are taken when and where they are first written.
void place_on_node(std::span<std::byte> pages, std::optional<int> node);

/// Pages of their own, which a forked child does not get. Otherwise each worker of a data loader
/// would keep the old pages when the copies are overwritten.
class Pages {
 public:
  /// `node` is as for place_on_node(). Error OutOfMemory.
  explicit Pages(std::size_t bytes, std::optional<int> node = std::nullopt);
  ~Pages();
  Pages(const Pages&) = delete;
  Pages& operator=(const Pages&) = delete;

  std::span<std::byte> bytes() const noexcept { return bytes_; }

 private:
  std::span<std::byte> bytes_;
  const pid_t owner_;
};

}  // namespace tersum::delta
