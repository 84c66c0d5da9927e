// Since when each of CUDA's calls and constants exists.
#pragma once

#include <string_view>

namespace simgpu {

/// Returns the CUDA version of the first driver that has `name`, as 12080. Ends the process if the
/// table lacks it.
int first_driver_with(std::string_view name);

/// True if the driver that SIMGPU_DRIVER names is older than that.
bool driver_lacks(std::string_view name);

}  // namespace simgpu
