// The kernels of lean with 3, 4 and 8 bits. tests/cuda/check_spills.py checks their registers.
#include "cuda/compressors/lean_companded.cuh"
#include "cuda/compressors/lean_device.cuh"
#include "cuda/core/kernels.hpp"

namespace tersum::gpu {

std::unique_ptr<DeviceCompressor> make_device_lean(const MethodParameters& parameters) {
  using lean_kernels::CompandedCodec;
  switch (parameters.bits) {
    case 3:
      return std::make_unique<DeviceLean<CompandedCodec<3>>>(parameters);
    case 4:
      return std::make_unique<DeviceLean<CompandedCodec<4>>>(parameters);
    case 8:
      return std::make_unique<DeviceLean<CompandedCodec<8>>>(parameters);
    default:
      return make_device_narrow_lean(parameters);
  }
}

const void* lean_kernel() {
  return reinterpret_cast<const void*>(measure_columns);
}

}  // namespace tersum::gpu
