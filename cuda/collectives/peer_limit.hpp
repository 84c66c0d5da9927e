// How far apart two GPUs may be for peer access, by the user's settings for NCCL.
#pragma once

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

/// The limit that NCCL_P2P_DISABLE and NCCL_P2P_LEVEL set.
struct PeerLimit {
  /// Reads them as NCCL does: from the environment, else from NCCL_CONF_FILE or ~/.nccl.conf, else
  /// from /etc/nccl.conf. A value that NCCL ignores sets no limit.
  static PeerLimit of_nccl();

  PeerDistance farthest = PeerDistance::System;
  std::string setting;  ///< that sets the limit, as "NCCL_P2P_DISABLE=1"
};

/// Returns the distance over PCIe between two different devices, given as "0000:3b:00.0". It is
/// System if `folder` does not show where they are.
PeerDistance pci_distance(const std::string& one, const std::string& other,
                          const std::filesystem::path& folder = "/sys/bus/pci/devices");

}  // namespace tersum::gpu
