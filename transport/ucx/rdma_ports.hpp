// The InfiniBand and RoCE ports of this host, as the kernel lists them.
#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <vector>

namespace tersum::transport {

/// The active ones, in UCX's words: "mlx5_0:1". With an `interface` those that belong to it.
std::vector<std::string> rdma_ports(const std::string& interface,
                                    const std::filesystem::path& sysfs = "/sys");

/// The ports that Tersum may take by itself.
struct RdmaChoice {
  std::vector<std::string> ports;
  std::string obstacle;     ///< why there are none
  bool is_by_nccl = false;  ///< NCCL_IB_HCA has chosen them
};

/// Returns those of rdma_ports() that NCCL_IB_DISABLE, NCCL_NET and NCCL_IB_HCA leave. The last one
/// does not count if there is an `interface`, or if UCX_NET_DEVICES lists devices.
RdmaChoice choose_rdma_ports(const std::string& interface,
                             const std::filesystem::path& sysfs = "/sys");

/// Returns what UCX's TRAFFIC_CLASS, SL and GID_INDEX must be on these ports to follow NCCL_IB_TC,
/// NCCL_IB_SL and NCCL_IB_GID_INDEX. A `traffic_class` other than 0 replaces NCCL's. A key is left
/// out if the user has set it for UCX.
std::map<std::string, long> rdma_settings(const std::vector<std::string>& ports, int traffic_class,
                                          const std::filesystem::path& sysfs = "/sys");

/// True if the kernel lets network cards reach GPU memory (GPUDirect RDMA).
bool rdma_reaches_gpus(const std::filesystem::path& sysfs = "/sys");

}  // namespace tersum::transport
