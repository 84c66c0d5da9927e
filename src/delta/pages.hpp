// Host memory for the copies of weights.
#pragma once

#include <sys/types.h>

#include <cstddef>
#include <filesystem>
#include <optional>
#include <span>

namespace tersum::delta {

/// Returns the NUMA node of the PCI device with this folder in sysfs, if the system names one.
std::optional<int> numa_node_in(const std::filesystem::path& device);

/// Pages of their own, which a forked child does not get. Otherwise each worker of a data loader
/// would keep the old pages when the copies are overwritten.
class Pages {
 public:
  /// They are taken when they are first written: from the NUMA node `node` while that has room, if
  /// the system lets this process choose. Error OutOfMemory.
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
