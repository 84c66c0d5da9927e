// The GPUs of this host, as the CUDA runtime sees them.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

namespace tersum::gpu {

/// One GPU that this process may use (CUDA_VISIBLE_DEVICES applies).
struct Device {
  int index = 0;
  std::string name;
  std::size_t memory_bytes = 0;
  int major = 0, minor = 0;  ///< compute capability
  int multiprocessors = 0;
  std::vector<int> peers;  ///< indices of the devices to which CUDA offers peer access
};

/// All of them; empty on a machine without a GPU or without its driver. Makes no CUDA context and
/// does not change the current device. Error System if the driver is there but cannot be asked.
std::vector<Device> devices();

/// "13.0": the runtime that this library was built with.
std::string runtime_version();

/// "13.0": the newest runtime that the driver supports; empty without a driver.
std::string driver_version();

/// The compute capabilities that this build's kernels are compiled for, as 90 for 9.0; ascending.
std::vector<int> built_capabilities();

/// What decides whether, and how well, the kernels run on a GPU.
struct Installation {
  int runtime = 0;         ///< CUDA of this build, as 13000 for 13.0
  int driver = 0;          ///< the newest CUDA that the driver supports; 0: no driver
  std::vector<int> built;  ///< built_capabilities()
  int capability = 0;      ///< of the GPU; 0: not known

  /// Of the GPU with this index, or of the current one. Makes no context.
  static Installation of(int device = -1);

  /// The capability whose code the GPU runs; 0 if the build has none for it.
  int code() const noexcept;
  /// Cause and cure of a cudaError_t that comes from the installation. Empty for all others.
  std::string explain(int error) const;
  /// What works more slowly or less safely here than it could, a sentence each.
  std::vector<std::string> shortcomings() const;
};

/// Cause and cure if this process can use no GPU, else empty. Makes no context.
std::string why_no_device();

}  // namespace tersum::gpu
