// Lets a test count the kernels of a call.
#pragma once

#include <cstdint>

namespace simgpu {

/// Returns how many kernels this process has put into streams so far, on all of its GPUs.
std::uint64_t launch_count();

}  // namespace simgpu
