// The kernels of lean with 1 and 2 bits.
#include "cuda/compressors/lean_device.cuh"
#include "cuda/compressors/lean_narrow.cuh"
#include "cuda/core/kernels.hpp"

namespace tersum::gpu {

std::unique_ptr<DeviceCompressor> make_device_narrow_lean(const MethodParameters& parameters) {
  return std::make_unique<DeviceLean<lean_kernels::NarrowCodec>>(parameters);
}

const void* narrow_lean_kernel() {
  return reinterpret_cast<const void*>(measure_columns);
}

}  // namespace tersum::gpu
