#include "allocator.hpp"

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <array>
#include <list>
#include <map>
#include <mutex>
#include <set>
#include <tuple>
#include <unordered_set>
#include <vector>

#include "../runtime/memory.hpp"
#include "streams.hpp"

namespace simgpu::pytorch {
namespace {

using c10::CachingDeviceAllocator::DeviceStats;

constexpr std::size_t kGranularity = 512;
constexpr int kPinned = -1;

/// A block serves only requests of its own kind: device, stream, size, and the capture or 0.
using Kind = std::tuple<int, c10::StreamId, std::size_t, unsigned long long>;

/// As in PyTorch, the allocator's own calls do not spoil a capture.
class RelaxedCapture {
 public:
  RelaxedCapture() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  ~RelaxedCapture() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  RelaxedCapture(const RelaxedCapture&) = delete;
  RelaxedCapture& operator=(const RelaxedCapture&) = delete;

 private:
  cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

struct Block {
  Kind kind;
  void* data = nullptr;
  c10::Device made_on = active_device();
  std::unordered_set<c10::Stream> other_users;
  std::list<StreamProgress> pending_uses;  // once it is freed

  int device() const { return std::get<0>(kind); }
  std::size_t bytes() const { return std::get<2>(kind); }
};

class Cache {
 public:
  static Cache& instance() {
    static Cache& cache = *new Cache;
    return cache;
  }

  /// As PyTorch does, it empties the cache before it says that the GPU is full.
  Block* take(const Kind& kind) {
    try {
      return take_once(kind);
    } catch (const c10::Error&) {
      if (is_capturing()) throw;
    }
    check(cudaDeviceSynchronize());
    empty();
    return take_once(kind);
  }

  Block* take_once(const Kind& kind) {
    const std::lock_guard lock(mutex_);
    collect_finished();
    std::vector<Block*>& blocks = free_[kind];
    if (blocks.empty()) blocks.push_back(allocate(kind));
    Block* const block = blocks.back();  // the one freed last: a use after free shows soonest
    blocks.pop_back();
    if (block->device() != kPinned)
      stats_[block->device()].allocated_bytes[0].increase(block->bytes());
    return block;
  }

  void give_back(Block* block) {
    const std::lock_guard lock(mutex_);
    if (block->device() != kPinned)
      stats_[block->device()].allocated_bytes[0].decrease(block->bytes());
    if (captures_.empty() || block->other_users.empty())
      retire(block);
    else
      deferred_.push_back(block);  // The events of a capture cannot be asked.
  }

  void begin_capture(unsigned long long capture) {
    const std::lock_guard lock(mutex_);
    captures_.insert(capture);
    graphs_.insert(capture);
  }

  void end_capture(unsigned long long capture) {
    const std::lock_guard lock(mutex_);
    captures_.erase(capture);
    if (!captures_.empty()) return;
    for (Block* block : std::exchange(deferred_, {})) retire(block);
  }

  bool is_capturing() {
    const std::lock_guard lock(mutex_);
    return !captures_.empty();
  }

  void release_graph(unsigned long long capture) {
    const std::lock_guard lock(mutex_);
    graphs_.erase(capture);
  }

  void record(Block& block, const c10::Stream& stream) {
    const std::lock_guard lock(mutex_);
    if (block.device() == kPinned || std::get<1>(block.kind) != stream.id())
      block.other_users.insert(stream);
  }

  void empty() {
    set_cache_holds_all(false);
    const std::lock_guard lock(mutex_);
    collect_finished();
    for (auto& [kind, blocks] : free_) {
      if (graphs_.contains(std::get<3>(kind))) continue;
      for (Block* block : std::exchange(blocks, {})) {
        const c10::DeviceGuard guard(block->made_on);
        check(block->device() == kPinned ? cudaFreeHost(block->data) : cudaFree(block->data));
        if (block->device() != kPinned)
          stats_[block->device()].reserved_bytes[0].decrease(block->bytes());
        delete block;
      }
    }
  }

  template <class Function>
  auto with_stats(int device, Function function) {
    const std::lock_guard lock(mutex_);
    return function(stats_.at(device));
  }

 private:
  void retire(Block* block) {
    for (const c10::Stream& stream : block->other_users) block->pending_uses.emplace_back(stream);
    block->other_users.clear();
    (block->pending_uses.empty() ? free_[block->kind] : pending_).push_back(block);
  }

  Block* allocate(const Kind& kind) {
    auto block = std::make_unique<Block>();
    block->kind = kind;
    if (block->device() == kPinned) {
      const RelaxedCapture relaxed;
      check(cudaHostAlloc(&block->data, block->bytes(), cudaHostAllocDefault));
    } else {
      check(allocate_for_cache(&block->data, block->bytes()));
      stats_[block->device()].reserved_bytes[0].increase(block->bytes());
    }
    return block.release();
  }

  void collect_finished() {
    if (!captures_.empty()) return;
    std::erase_if(pending_, [this](Block* block) {
      block->pending_uses.remove_if([](const StreamProgress& use) { return use.is_reached(); });
      if (!block->pending_uses.empty()) return false;
      free_[block->kind].push_back(block);
      return true;
    });
  }

  std::mutex mutex_;
  std::map<Kind, std::vector<Block*>> free_;
  std::vector<Block*> pending_, deferred_;
  std::set<unsigned long long> captures_, graphs_;  // that run; whose memory is kept
  std::array<DeviceStats, kMostDevices> stats_;
};

void give_back(void* block) {
  Cache::instance().give_back(static_cast<Block*>(block));
}

/// Returns the number of the capture that the stream is in, or 0.
unsigned long long capture_of(const c10::Stream& stream) {
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  unsigned long long capture = 0;
  check(cudaStreamGetCaptureInfo(handle_of(stream), &status, &capture));
  return capture;
}

c10::DataPtr take(int device, c10::StreamId stream, std::size_t bytes, c10::Device location,
                  unsigned long long capture = 0) {
  if (bytes == 0) return {nullptr, location};
  const std::size_t rounded = (bytes + kGranularity - 1) / kGranularity * kGranularity;
  Block* const block = Cache::instance().take({device, stream, rounded, capture});
  return {block->data, block, give_back, location};
}

struct DeviceAllocator final : c10::DeviceAllocator {
  c10::DataPtr allocate(std::size_t bytes) override {
    const c10::Device device = active_device();
    const c10::Stream stream = current_stream(device);
    note_choice(device.index());
    return take(device.index(), stream.id(), bytes, device,
                Cache::instance().is_capturing() ? capture_of(stream) : 0);
  }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    const cudaStream_t stream = handle_of(current_stream(active_device()));
    check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, stream));
  }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override { Cache::instance().empty(); }
  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    record_stream(data, stream);
  }
  DeviceStats getDeviceStats(c10::DeviceIndex device) override {
    return Cache::instance().with_stats(device, [](const DeviceStats& stats) { return stats; });
  }
  void resetAccumulatedStats(c10::DeviceIndex device) override {
    Cache::instance().with_stats(device, [](DeviceStats& stats) {
      stats.allocated_bytes[0].reset_accumulated();
      stats.reserved_bytes[0].reset_accumulated();
    });
  }
  void resetPeakStats(c10::DeviceIndex device) override {
    Cache::instance().with_stats(device, [](DeviceStats& stats) {
      stats.allocated_bytes[0].reset_peak();
      stats.reserved_bytes[0].reset_peak();
    });
  }
  std::pair<std::size_t, std::size_t> getMemoryInfo(c10::DeviceIndex device) override {
    const c10::DeviceGuard guard(c10::Device(kDeviceType, device));
    std::size_t free = 0, total = 0;
    check(cudaMemGetInfo(&free, &total));
    return {free, total};
  }
};

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(std::size_t bytes) override {
    active_device();
    return take(kPinned, 0, bytes, c10::kCPU);
  }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }
};

}  // namespace

c10::Allocator& device_allocator() {
  static auto& allocator = *new DeviceAllocator;
  return allocator;
}

c10::Allocator& pinned_allocator() {
  static auto& allocator = *new PinnedAllocator;
  return allocator;
}

void fill_cache() {
  active_device();
  set_cache_holds_all(true);
}

void begin_capture(unsigned long long capture) {
  Cache::instance().begin_capture(capture);
}

void end_capture(unsigned long long capture) {
  Cache::instance().end_capture(capture);
}

void release_graph_memory(unsigned long long capture) {
  Cache::instance().release_graph(capture);
}

void record_stream(const c10::DataPtr& data, const c10::Stream& stream) {
  if (data.get_deleter() == give_back)
    Cache::instance().record(*static_cast<Block*>(data.get_context()), stream);
}

}  // namespace simgpu::pytorch
