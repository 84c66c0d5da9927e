#include "transport/ucx/rdma_ports.hpp"

#include <algorithm>
#include <fstream>

namespace tersum::transport {
namespace {

std::vector<std::filesystem::path> entries_of(const std::filesystem::path& folder) {
  std::error_code missing;
  const std::filesystem::directory_iterator entries(folder, missing);
  std::vector<std::filesystem::path> found(begin(entries), end(entries));
  std::ranges::sort(found);
  return found;
}

std::string first_line(const std::filesystem::path& file) {
  std::string line;
  std::ifstream in(file);
  std::getline(in, line);
  return line;
}

/// InfiniBand's interfaces are listed with the card, RoCE's with the port's addresses.
bool belongs_to(const std::filesystem::path& card, const std::filesystem::path& port,
                const std::string& interface) {
  std::error_code missing;
  if (std::filesystem::exists(card / "device/net" / interface, missing)) return true;
  return std::ranges::any_of(entries_of(port / "gid_attrs/ndevs"),
                             [&](const auto& file) { return first_line(file) == interface; });
}

}  // namespace

std::vector<std::string> rdma_ports(const std::string& interface,
                                    const std::filesystem::path& sysfs) {
  std::vector<std::string> found;
  for (const auto& card : entries_of(sysfs / "class/infiniband")) {
    for (const auto& port : entries_of(card / "ports")) {
      const std::string name = card.filename().string() + ":" + port.filename().string();
      if (first_line(port / "state") == "4: ACTIVE" &&
          (interface.empty() || interface == name || belongs_to(card, port, interface))) {
        found.push_back(name);
      }
    }
  }
  return found;
}

bool rdma_reaches_gpus(const std::filesystem::path& sysfs) {
  std::error_code missing;
  return std::filesystem::exists(sysfs / "module/nvidia_peermem", missing) ||
         std::filesystem::exists(sysfs / "module/nv_peer_mem", missing);
}

}  // namespace tersum::transport
