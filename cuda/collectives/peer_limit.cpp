#include "cuda/collectives/peer_limit.hpp"

#include <algorithm>
#include <cstdlib>
#include <fstream>
#include <iterator>
#include <optional>
#include <string_view>
#include <system_error>
#include <utility>
#include <vector>

namespace tersum::gpu {
namespace {

struct NcclVariable {
  std::string value;
  std::string setting;  ///< name, value and file, for messages
};

/// In the order of their precedence.
std::vector<std::string> nccl_files() {
  constexpr auto kOfSystem = "/etc/nccl.conf";
  const char* const named = std::getenv("NCCL_CONF_FILE");
  if (named != nullptr && *named != '\0') return {named, kOfSystem};
  if (const char* const home = std::getenv("HOME"))
    return {std::string(home) + "/.nccl.conf", kOfSystem};
  return {kOfSystem};
}

std::optional<NcclVariable> nccl_variable(const std::string& name) {
  const std::string prefix = name + "=";
  if (const char* const value = std::getenv(name.c_str())) return {{value, prefix + value}};
  for (const std::string& path : nccl_files()) {
    std::ifstream file(path);
    for (std::string line; std::getline(file, line);) {
      if (!line.starts_with(prefix)) continue;
      const std::string value = line.substr(prefix.size());
      return {{value, line.append(" in ").append(path)}};
    }
  }
  return std::nullopt;
}

PeerDistance distance_of_level(const std::string& level) {
  using enum PeerDistance;
  constexpr std::pair<std::string_view, PeerDistance> kNamed[] = {
      {"LOC", SameGpu},  {"NVL", NvLink},    {"NVB", NvLink},
      {"C2C", NvLink},   {"PIX", OneSwitch}, {"PXB", Switches},
      {"P2C", Switches}, {"PXN", Switches},  {"PHB", HostBridge}};
  for (const auto& [name, distance] : kNamed)
    if (level == name) return distance;
  if (level.empty() || level.front() < '0' || level.front() > '9') return System;
  constexpr PeerDistance kNumbered[] = {SameGpu, OneSwitch, Switches, HostBridge};
  const unsigned long number = std::strtoul(level.c_str(), nullptr, 0);
  return number < std::size(kNumbered) ? kNumbered[number] : System;
}

/// Returns the host bridge, the bridges below it, and the device itself. Empty if it is unknown.
std::vector<std::string> pci_chain(const std::filesystem::path& device) {
  std::error_code error;
  std::vector<std::string> chain;
  for (const auto& part : std::filesystem::canonical(device, error))
    if (!chain.empty() || part.string().starts_with("pci")) chain.push_back(part.string());
  return chain;
}

/// A machine without NUMA says -1 for all devices.
std::optional<int> numa_node_of(const std::filesystem::path& device) {
  int node = 0;
  if (std::ifstream(device / "numa_node") >> node) return node;
  return std::nullopt;
}

}  // namespace

PeerLimit PeerLimit::of_nccl() {
  const auto disable = nccl_variable("NCCL_P2P_DISABLE");
  if (disable && std::strtol(disable->value.c_str(), nullptr, 0) == 1)
    return {PeerDistance::SameGpu, disable->setting};
  const auto level = nccl_variable("NCCL_P2P_LEVEL");
  return level ? PeerLimit{distance_of_level(level->value), level->setting} : PeerLimit{};
}

PeerDistance pci_distance(const std::string& one, const std::string& other,
                          const std::filesystem::path& folder) {
  const auto first = pci_chain(folder / one), second = pci_chain(folder / other);
  const auto common =
      static_cast<std::size_t>(std::ranges::mismatch(first, second).in1 - first.begin());
  if (common > 1) {  // They share a port of the host bridge, so a switch joins them.
    constexpr std::size_t kPortAndDevice = 2;
    const bool is_near = std::max(first.size(), second.size()) <= common + kPortAndDevice;
    return is_near ? PeerDistance::OneSwitch : PeerDistance::Switches;
  }
  const std::optional<int> node = numa_node_of(folder / one);
  return node && node == numa_node_of(folder / other) ? PeerDistance::HostBridge
                                                      : PeerDistance::System;
}

}  // namespace tersum::gpu
