#include "cuda/collectives/peer_limit.hpp"

#include <dlfcn.h>

#include <algorithm>
#include <cstdlib>
#include <fstream>
#include <iterator>
#include <optional>
#include <string_view>
#include <system_error>
#include <utility>
#include <vector>

#include "transport/base/nccl_settings.hpp"

namespace tersum::gpu {
namespace {

/// Returns nothing for a value that NCCL ignores.
std::optional<PeerDistance> distance_of_level(const std::string& level) {
  using enum PeerDistance;
  constexpr std::pair<std::string_view, PeerDistance> kNamed[] = {
      {"LOC", SameGpu},    {"NVL", NvLink},   {"NVB", NvLink},   {"C2C", NvLink},
      {"PIX", OneSwitch},  {"PXB", Switches}, {"P2C", Switches}, {"PXN", Switches},
      {"PHB", HostBridge}, {"SYS", System}};
  for (const auto& [name, distance] : kNamed)
    if (level == name) return distance;
  if (level.empty() || level.front() < '0' || level.front() > '9') return std::nullopt;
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

/// The few functions of NVML that are needed. Each returns 0 if it succeeds.
struct Nvml {
  int (*device_at)(const char* address, void** device) = nullptr;
  int (*peer_status)(void* device, void* other, int capability, int* status) = nullptr;

  /// Leaves both null unless the library can be started. It stays loaded.
  Nvml() {
    void* const library = ::dlopen("libnvidia-ml.so.1", RTLD_NOW | RTLD_LOCAL);
    if (library == nullptr) return;
    const auto start = reinterpret_cast<int (*)()>(::dlsym(library, "nvmlInit_v2"));
    if (start == nullptr || start() != 0) return;
    device_at =
        reinterpret_cast<decltype(device_at)>(::dlsym(library, "nvmlDeviceGetHandleByPciBusId_v2"));
    peer_status =
        reinterpret_cast<decltype(peer_status)>(::dlsym(library, "nvmlDeviceGetP2PStatus"));
  }
};

}  // namespace

bool has_cpu_of_amd() noexcept {
#if defined(__x86_64__)
  return __builtin_cpu_is("amd") != 0;
#else
  return false;
#endif
}

bool nvml_shows_nvlink(const std::string& one, const std::string& other) {
  constexpr int kNvLink = 2, kOk = 0;  // NVML_P2P_CAPS_INDEX_NVLINK and NVML_P2P_STATUS_OK
  static const Nvml nvml;
  if (nvml.device_at == nullptr || nvml.peer_status == nullptr) return false;
  void* first = nullptr;
  void* second = nullptr;
  int status = -1;
  return nvml.device_at(one.c_str(), &first) == 0 && nvml.device_at(other.c_str(), &second) == 0 &&
         nvml.peer_status(first, second, kNvLink, &status) == 0 && status == kOk;
}

PeerLimit PeerLimit::of_nccl(std::size_t gpus, bool is_amd) {
  const auto disable = transport::nccl_variable("NCCL_P2P_DISABLE");
  if (disable && std::strtol(disable->value.c_str(), nullptr, 0) == 1)
    return {PeerDistance::SameGpu, disable->setting};
  if (const auto level = transport::nccl_variable("NCCL_P2P_LEVEL"))
    if (const auto distance = distance_of_level(level->value)) return {*distance, level->setting};
  if (is_amd && gpus <= 2) return {PeerDistance::System, "NCCL's default level SYS", true};
  return {PeerDistance::Switches, "NCCL's default level PXB", true};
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
