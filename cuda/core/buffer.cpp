#include "cuda/core/buffer.hpp"

#include <cuda_runtime_api.h>

#include <cstring>

#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu {

template <>
DeviceBuffer::OwnedBuffer(std::size_t bytes) : bytes_(bytes) {
  if (bytes == 0) return;
  device_ = current_device();
  void* data = nullptr;
  check(cudaMalloc(&data, bytes), "cudaMalloc");
  data_ = static_cast<std::byte*>(data);
}

template <>
DeviceBuffer::~OwnedBuffer() {
  if (data_ == nullptr) return;
  const DeviceGuard guard(device_, std::nothrow);
  if (cudaFree(data_) != cudaSuccess) cudaGetLastError();
}

template <>
PinnedBuffer::OwnedBuffer(std::size_t bytes) : bytes_(bytes) {
  if (bytes == 0) return;
  device_ = current_device();
  void* data = nullptr;
  check(cudaHostAlloc(&data, bytes, cudaHostAllocPortable | cudaHostAllocMapped), "cudaHostAlloc");
  std::memset(data, 0, bytes);
  data_ = static_cast<std::byte*>(data);
}

template <>
PinnedBuffer::~OwnedBuffer() {
  if (data_ == nullptr) return;
  const DeviceGuard guard(device_, std::nothrow);
  if (cudaFreeHost(data_) != cudaSuccess) cudaGetLastError();
}

int current_device() {
  int device = 0;
  check(cudaGetDevice(&device), "cudaGetDevice");
  return device;
}

/// True also if the driver cannot tell.
static bool has_context(int device) noexcept {
  static const auto get_state =
      driver_function<decltype(cuDevicePrimaryCtxGetState)>("cuDevicePrimaryCtxGetState");
  unsigned flags = 0;
  int active = 0;
  return get_state == nullptr || get_state(device, &flags, &active) != CUDA_SUCCESS || active != 0;
}

DeviceGuard::DeviceGuard(int device) {
  check(cudaGetDevice(&former_), "cudaGetDevice");
  if (device == former_) {
    former_ = -1;
    return;
  }
  check(cudaSetDevice(device), "cudaSetDevice");
}

DeviceGuard::DeviceGuard(int device, std::nothrow_t) noexcept {
  int former = device;
  if (cudaGetDevice(&former) != cudaSuccess ||
      (former != device && cudaSetDevice(device) != cudaSuccess))
    cudaGetLastError();
  else if (former != device)
    former_ = former;
}

/// A new thread begins with device 0. To go back there would make a context on it, which takes
/// hundreds of MB of another rank's GPU. So the thread then stays with its device.
DeviceGuard::~DeviceGuard() {
  if (former_ >= 0 && has_context(former_) && cudaSetDevice(former_) != cudaSuccess)
    cudaGetLastError();
}

}  // namespace tersum::gpu
