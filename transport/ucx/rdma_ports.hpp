// The InfiniBand and RoCE ports of this host, as the kernel lists them.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

namespace tersum::transport {

/// The active ones, in UCX's words: "mlx5_0:1". With an `interface` those that belong to it.
std::vector<std::string> rdma_ports(const std::string& interface,
                                    const std::filesystem::path& sysfs = "/sys");

/// True if the kernel lets network cards reach GPU memory (GPUDirect RDMA).
bool rdma_reaches_gpus(const std::filesystem::path& sysfs = "/sys");

}  // namespace tersum::transport
