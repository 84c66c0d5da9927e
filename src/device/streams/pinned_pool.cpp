#include "src/device/streams/pinned_pool.hpp"

#include <new>
#include <utility>

#include "cuda/core/pool.hpp"

namespace tersum::runtime {

void PinnedLease::GiveBack::operator()(std::byte* data) const noexcept {
  pool->give_back(data, bytes);
}

PinnedLease PinnedPool::lend(std::byte* data, std::size_t bytes) {
  PinnedLease lease;
  lease.data_ = {data, {this, bytes}};
  return lease;
}

void PinnedPool::reserve(std::span<const std::size_t> sizes) {
  std::size_t all = 0;
  for (const std::size_t bytes : sizes) all += gpu::BufferPool::class_bytes(bytes);
  gpu::PinnedBuffer memory(all);
  const std::lock_guard lock(mutex_);
  reserved_.push_back(std::move(memory));
  std::byte* next = reserved_.back().data();
  for (const std::size_t bytes : sizes) {
    const std::size_t size = gpu::BufferPool::class_bytes(bytes);
    free_[size].push_back(std::exchange(next, next + size));
  }
}

PinnedLease PinnedPool::acquire(std::size_t bytes, bool or_larger) {
  if (bytes == 0) return {};
  const std::size_t size = gpu::BufferPool::class_bytes(bytes);
  {
    const std::lock_guard lock(mutex_);
    for (auto kind = free_.lower_bound(size); kind != free_.end(); ++kind) {
      auto& [room, buffers] = *kind;
      if (room > size && !or_larger) break;
      if (buffers.empty()) continue;
      std::byte* const data = buffers.back();
      buffers.pop_back();
      return lend(data, room);
    }
    ++allocations_;
  }
  return lend(more_.take(size), size);
}

std::size_t PinnedPool::allocations() const {
  const std::lock_guard lock(mutex_);
  return allocations_;
}

void PinnedPool::give_back(std::byte* data, std::size_t bytes) noexcept {
  const std::lock_guard lock(mutex_);
  try {
    free_[bytes].push_back(data);
  } catch (const std::bad_alloc&) {  // no room to remember it: it is free at the pool's end
  }
}

}  // namespace tersum::runtime
