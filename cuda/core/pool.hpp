// Buffers for kernels that are lent and come back, from device memory that is taken ahead of time.
#pragma once

#include <cstddef>
#include <memory>

#include "cuda/core/stream.hpp"

namespace tersum::gpu {

class BufferPool;

/// A buffer on loan; goes back to its pool when destroyed, after the work of the stream that
/// acquire() was given. Movable; a moved-from lease holds nothing. Must not outlive its pool.
class BufferLease {
 public:
  std::byte* data() const noexcept { return data_.get(); }
  /// At least what was asked for.
  std::size_t bytes() const noexcept { return data_ ? data_.get_deleter().bytes : 0; }
  template <typename T>
  T* as() const noexcept {
    return reinterpret_cast<T*>(data());
  }

 private:
  friend class BufferPool;
  struct GiveBack {
    BufferPool* pool;
    StreamView stream;
    std::size_t bytes;
    void operator()(std::byte* data) const noexcept;
  };
  std::unique_ptr<std::byte, GiveBack> data_{};
};

/// Lends buffers of any size, 256-byte aligned, from the device memory that reserve() has taken.
/// It takes no other, because a framework's cache may hold the rest of the GPU by then. What finds
/// no room there lies in pinned memory, where the same kernels use it over PCIe. Both are virtual
/// memory, which can be had while streams wait (VirtualBuffer); peers cannot map it.
///
/// Reuse is ordered by streams: who gets a buffer has its work put behind that of the other streams
/// that have given one back, without blocking the host. All calls are thread-safe.
class BufferPool {
 public:
  /// For the device that is current now. It has no memory yet.
  BufferPool();
  BufferPool(const BufferPool&) = delete;
  BufferPool& operator=(const BufferPool&) = delete;
  /// All leases are over. Frees everything; waits for work that uses it.
  ~BufferPool();

  /// From now on it has `bytes` of device memory at least, and `largest` of them in one piece.
  /// Error OutOfMemory.
  void reserve(std::size_t bytes, std::size_t largest);
  /// The device memory that it has.
  std::size_t reserved_bytes() const;

  /// A buffer of at least `bytes` for work in `stream`. Error OutOfMemory if it has to pin memory,
  /// and cannot.
  BufferLease acquire(std::size_t bytes, StreamView stream);

  /// How often acquire() had to pin memory: stays the same in a steady state.
  std::size_t allocations() const;

  /// What a buffer of `bytes` takes of a pool.
  static constexpr std::size_t lease_bytes(std::size_t bytes) noexcept {
    return (bytes + 255) / 256 * 256;
  }
  /// The size class of a request, for pools that keep buffers by size: there are four for each
  /// power of two, at most a quarter larger than asked for.
  static std::size_t class_bytes(std::size_t bytes) noexcept;

 private:
  friend class BufferLease;
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace tersum::gpu
