#include "cuda/core/pool.hpp"

#include <algorithm>
#include <bit>
#include <list>
#include <map>
#include <mutex>
#include <utility>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event_pool.hpp"
#include "cuda/core/virtual_memory.hpp"

namespace tersum::gpu {
namespace {

// Lets this thread query events and allocate while some stream is being captured: neither touches
// that stream.
class RelaxedCapture {
 public:
  RelaxedCapture() { check(cudaThreadExchangeStreamCaptureMode(&mode_), "capture mode"); }
  ~RelaxedCapture() {
    if (cudaThreadExchangeStreamCaptureMode(&mode_) != cudaSuccess) cudaGetLastError();
  }
  RelaxedCapture(const RelaxedCapture&) = delete;
  RelaxedCapture& operator=(const RelaxedCapture&) = delete;

 private:
  cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

/// Memory in one piece, and what is lent of it.
struct PoolSegment {
  /// Returns the first gap of so many bytes, which is lent then, or null.
  std::byte* take(std::size_t bytes) {
    std::byte* begin = memory.data();
    for (const auto& [data, length] : lent) {
      if (static_cast<std::size_t>(data - begin) >= bytes) break;
      begin = data + length;
    }
    if (static_cast<std::size_t>(memory.data() + memory.bytes() - begin) < bytes) return nullptr;
    lent.emplace(begin, bytes);
    return begin;
  }

  VirtualBuffer memory;
  std::map<std::byte*, std::size_t> lent;
};

/// A stream that has had a buffer, and its place when it gave the last one back.
struct PoolUser {
  StreamView stream;
  Event released;
};

}  // namespace

struct BufferPool::State {
  /// So many streams need no event to be made, which may wait for other threads (EventPool).
  static constexpr std::size_t kUsualStreams = 2;

  mutable std::mutex mutex;
  const int device = current_device();
  std::size_t reserved = 0, largest = 0, allocations = 0;
  EventPool events;
  std::list<PoolSegment> segments;  // Those on the device come first.
  std::vector<PoolUser> users;

  ~State() {
    const DeviceGuard guard(device, std::nothrow);
    for (const PoolUser& user : users)
      if (cudaEventSynchronize(user.released.get()) != cudaSuccess) cudaGetLastError();
  }

  void order_behind_others(StreamView stream) {
    if (std::ranges::find(users, stream, &PoolUser::stream) == users.end())
      users.push_back({stream, events.take(device)});
    for (const PoolUser& user : users)
      if (user.stream != stream && !user.released.is_done()) stream.wait(user.released);
  }

  std::byte* take(std::size_t bytes) {
    for (PoolSegment& segment : segments)
      if (std::byte* const data = segment.take(bytes)) return data;
    const DeviceGuard guard(device);
    segments.push_back({VirtualBuffer(Place::Host, bytes), {}});
    ++allocations;
    return segments.back().take(bytes);
  }

  void give_back(std::byte* data, StreamView stream) noexcept {
    const DeviceGuard guard(device, std::nothrow);
    const std::lock_guard lock(mutex);
    const Event& released = std::ranges::find(users, stream, &PoolUser::stream)->released;
    if (cudaEventRecord(released.get(), stream.get()) != cudaSuccess) {
      cudaGetLastError();  // what has no event is never safe again
      return;
    }
    for (PoolSegment& segment : segments) segment.lent.erase(data);
  }
};

void BufferLease::GiveBack::operator()(std::byte* data) const noexcept {
  pool->state_->give_back(data, stream);
}

BufferPool::BufferPool() : state_(std::make_unique<State>()) {
  state_->events.reserve(state_->device, State::kUsualStreams);
}

BufferPool::~BufferPool() = default;

void BufferPool::reserve(std::size_t bytes, std::size_t largest) {
  std::unique_lock lock(state_->mutex);
  std::size_t lacking = bytes - std::min(bytes, state_->reserved);
  if (largest > state_->largest) lacking = std::max(lacking, largest);
  if (lacking == 0) return;
  lock.unlock();  // The allocation may block.
  const DeviceGuard guard(state_->device);
  VirtualBuffer memory(Place::Device, lease_bytes(lacking));
  lock.lock();
  state_->reserved += memory.bytes();
  state_->largest = std::max(state_->largest, memory.bytes());
  state_->segments.push_front({std::move(memory), {}});
}

std::size_t BufferPool::reserved_bytes() const {
  const std::lock_guard lock(state_->mutex);
  return state_->reserved;
}

BufferLease BufferPool::acquire(std::size_t bytes, StreamView stream) {
  BufferLease lease;
  if (bytes == 0) return lease;
  const std::size_t rounded = lease_bytes(bytes);
  const std::lock_guard lock(state_->mutex);
  const RelaxedCapture relaxed;
  state_->order_behind_others(stream);
  lease.data_ = {state_->take(rounded), {this, stream, rounded}};
  return lease;
}

std::size_t BufferPool::allocations() const {
  const std::lock_guard lock(state_->mutex);
  return state_->allocations;
}

std::size_t BufferPool::class_bytes(std::size_t bytes) noexcept {
  constexpr std::size_t kSmallest = 256;
  if (bytes <= kSmallest) return kSmallest;
  const std::size_t quarter = std::max(kSmallest, std::bit_floor(bytes - 1) / 4);
  return (bytes + quarter - 1) / quarter * quarter;
}

}  // namespace tersum::gpu
