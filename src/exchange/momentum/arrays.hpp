// Memory in the host or on a GPU, and the passes over it that velocities need.
#pragma once

#include <atomic>
#include <chrono>
#include <cstddef>
#include <memory>

#include "tersum/types.hpp"

namespace tersum::runtime {

/// Memory whose contents are undefined. That on a device is on the current one. Error OutOfMemory.
std::shared_ptr<std::byte> allocate_on_host(std::size_t bytes);
std::shared_ptr<std::byte> allocate_on_device(std::size_t bytes);

/// Puts a copy between any two memories into `stream`, and with `waits` blocks until it is done. Such
/// a copy from a GPU to pageable memory goes on while another thread waits inside CUDA.
void copy_in_stream(void* to, const void* from, std::size_t bytes, Stream stream, bool waits);

/// From now on, `*since` has the time from which this thread has been waiting for a read from a GPU,
/// or else the largest time. Null ends that.
void report_device_reads_to(std::atomic<std::chrono::steady_clock::time_point>* since) noexcept;

/// Elements of a floating dtype.
struct Values {
  std::byte* data = nullptr;
  std::size_t count = 0;
  DType dtype = DType::Float32;

  std::size_t bytes() const noexcept { return count * element_bytes(dtype); }
};

/// Passes that take effect in the order of their calls. They give the same bits in host memory and
/// on a GPU, where only those that say so block.
class ArrayPasses {
 public:
  virtual ~ArrayPasses() = default;

  /// Zeros.
  virtual std::shared_ptr<std::byte> allocate(std::size_t bytes) = 0;
  /// Copies `result` to `next`, and subtracts `momentum` times `last` from it, in `stream`.
  virtual void subtract(const Values& result, double momentum, const std::byte* last,
                        std::byte* next, Stream stream) = 0;
  virtual void multiply(const Values& values, double factor) = 0;
  /// Blocks. One side is in host memory. If `from` is null, `to` becomes zero.
  virtual void copy(void* to, const void* from, std::size_t bytes) = 0;

  /// Notes an overflow if `values` are not finite, in `stream`.
  virtual void look(const Values& values, Stream stream) = 0;
  /// Returns whether one was noted since the last call. Blocks.
  virtual bool take_overflow() = 0;
};

std::unique_ptr<ArrayPasses> passes_on_host();
/// For the current device.
std::unique_ptr<ArrayPasses> passes_on_device();

}  // namespace tersum::runtime
