// Memory with an owner: on a device, and pinned on the host.
#pragma once

#include <cstddef>
#include <new>
#include <utility>

#include "tersum/types.hpp"

namespace tersum::gpu {

/// Owns memory; size 0 owns nothing. Movable; a moved-from buffer owns nothing. Making and
/// destroying one blocks the host: long-lived only, see BufferPool for the others. Any thread may
/// destroy one: it chooses the device that was current when it was made.
template <MemoryType kMemory>
class OwnedBuffer {
 public:
  OwnedBuffer() = default;
  /// Error OutOfMemory if there is not that much.
  explicit OwnedBuffer(std::size_t bytes);
  OwnedBuffer(OwnedBuffer&& other) noexcept
      : data_(std::exchange(other.data_, nullptr)),
        bytes_(std::exchange(other.bytes_, 0)),
        device_(other.device_) {}
  OwnedBuffer& operator=(OwnedBuffer&& other) noexcept {
    std::swap(data_, other.data_);
    std::swap(bytes_, other.bytes_);
    std::swap(device_, other.device_);
    return *this;
  }
  ~OwnedBuffer();

  std::byte* data() const noexcept { return data_; }
  std::size_t bytes() const noexcept { return bytes_; }
  /// The memory as an array of T, which holds bytes() / sizeof(T).
  template <typename T>
  T* as() const noexcept {
    return reinterpret_cast<T*>(data_);
  }
  operator Buffer() const noexcept { return {data_, bytes_, kMemory, nullptr}; }

 private:
  std::byte* data_ = nullptr;
  std::size_t bytes_ = 0;
  int device_ = 0;
};

/// Memory from cudaMalloc (so that it can be mapped by peers), on the device that is current when
/// it is made; 256-byte aligned, contents undefined.
using DeviceBuffer = OwnedBuffer<MemoryType::Cuda>;
/// Page-locked host memory that every device of the process can read and write at the same address.
/// Zero at first.
using PinnedBuffer = OwnedBuffer<MemoryType::Host>;

template <>
DeviceBuffer::OwnedBuffer(std::size_t bytes);
template <>
DeviceBuffer::~OwnedBuffer();
template <>
PinnedBuffer::OwnedBuffer(std::size_t bytes);
template <>
PinnedBuffer::~OwnedBuffer();

/// The device that is current in this thread.
int current_device();

/// Makes `device` the current one of this thread, and the former one again at the end of its scope.
class DeviceGuard {
 public:
  explicit DeviceGuard(int device);
  /// For destructors, which any thread may run. Even a call that only frees makes a context on the
  /// thread's current device. If the device is lost, this does nothing.
  DeviceGuard(int device, std::nothrow_t) noexcept;
  ~DeviceGuard();
  DeviceGuard(const DeviceGuard&) = delete;
  DeviceGuard& operator=(const DeviceGuard&) = delete;

 private:
  int former_ = -1;
};

}  // namespace tersum::gpu
