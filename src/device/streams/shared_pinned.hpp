// Pinned host memory that the processes of one host share.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>

#include "cuda/core/buffer.hpp"

namespace tersum::runtime {

/// Returns the NUMA node of a GPU, if the system names one.
std::optional<int> numa_node_of_gpu(int device);

/// A file in memory, mapped for the kernels of the GPU that is current. It takes no room in
/// /dev/shm, lasts while any process maps it, and is not inherited by a forked child.
class SharedPinned {
 public:
  /// What another process needs to open it. The default stands for no memory.
  struct Handle {
    std::uint64_t number = 0;  ///< random, and part of the file's name
    std::uint64_t bytes = 0;
    std::int32_t process = 0, descriptor = -1;
  };

  /// Its pages lie on the GPU's NUMA node, if they can. Returns null if the system or CUDA refuses.
  static std::unique_ptr<SharedPinned> make(std::size_t bytes);
  /// Returns null also if the owner is out of reach, as in another PID namespace.
  static std::unique_ptr<SharedPinned> open(const Handle& handle);

  ~SharedPinned();
  SharedPinned(const SharedPinned&) = delete;
  SharedPinned& operator=(const SharedPinned&) = delete;

  const Handle& handle() const noexcept { return handle_; }
  /// Returns the address at which kernels see it.
  std::byte* data() const noexcept { return on_device_; }
  /// From now on nobody can open it, and no child inherits a descriptor that keeps it alive.
  void close_descriptor() noexcept;

 private:
  explicit SharedPinned(const Handle& handle) : handle_(handle) {}
  static std::unique_ptr<SharedPinned> map(const Handle& own, std::optional<int> node);

  const int device_ = gpu::current_device();
  Handle handle_;
  void* on_host_ = nullptr;
  bool is_pinned_ = false;
  std::byte* on_device_ = nullptr;
};

}  // namespace tersum::runtime
