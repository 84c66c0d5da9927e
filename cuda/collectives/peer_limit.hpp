// How far apart two GPUs may be for peer access, by NCCL's default and the user's settings.
#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <string>
#include <utility>

#include "tersum/error.hpp"

namespace tersum::gpu {

/// An Error Unsupported: CUDA offers peer access, but a setting forbids it or its proof has failed.
class PeerAccessWithheld : public Error {
 public:
  explicit PeerAccessWithheld(std::string why) : Error(Code::Unsupported, std::move(why)) {}
};

/// What lies between two GPUs, from near to far. The comments give NCCL's names.
enum class PeerDistance : std::uint8_t {
  SameGpu,     ///< LOC
  NvLink,      ///< NVL
  OneSwitch,   ///< PIX
  Switches,    ///< PXB
  HostBridge,  ///< PHB: the CPU of one NUMA node
  System       ///< SYS
};

bool has_cpu_of_amd() noexcept;

/// The limit that NCCL_P2P_DISABLE and NCCL_P2P_LEVEL set, or else NCCL's default.
struct PeerLimit {
  /// Reads them as NCCL does: from the environment, else from NCCL_CONF_FILE or ~/.nccl.conf, else
  /// from /etc/nccl.conf. Without a value that NCCL knows, no path may cross a CPU, where it can hang
  /// or be slow. Only up to two `gpus` on a CPU of AMD may take any.
  static PeerLimit of_nccl(std::size_t gpus, bool is_amd = has_cpu_of_amd());

  PeerDistance farthest = PeerDistance::System;
  std::string setting;  ///< that sets the limit, as "NCCL_P2P_DISABLE=1"
  bool is_default = false;
};

/// Returns the distance over PCIe between two different devices, given as "0000:3b:00.0". It is
/// System if `folder` does not show where they are.
PeerDistance pci_distance(const std::string& one, const std::string& other,
                          const std::filesystem::path& folder = "/sys/bus/pci/devices");

/// Returns whether NVLink joins two devices, given as above. It asks the driver's library NVML, which
/// also sees the GPUs that CUDA_VISIBLE_DEVICES hides. It is false if NVML is missing or cannot tell.
bool nvml_shows_nvlink(const std::string& one, const std::string& other);

}  // namespace tersum::gpu
