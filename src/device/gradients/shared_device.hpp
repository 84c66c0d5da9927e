// What all gradient exchanges of one group share on one GPU, so that many cost no more than one.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "cuda/compressors/device_compressor.hpp"
#include "cuda/core/event.hpp"
#include "cuda/core/pool.hpp"
#include "src/device/gradients/slice_memory.hpp"
#include "src/device/streams/pinned_pool.hpp"
#include "src/engine/group.hpp"

namespace tersum::runtime {

class PeerExchange;

/// Streams, pools and status words. It lives as long as one of the exchanges does. Thread-safe.
class SharedDevice {
 public:
  using StatusWord = std::unique_ptr<gpu::DecodeStatus>;
  using ScratchPools = std::array<std::unique_ptr<gpu::BufferPool>, kSliceStreams>;

  /// That of `group` on the device that is current.
  static std::shared_ptr<SharedDevice> of(const std::shared_ptr<Group>& group);

  SharedDevice();
  ~SharedDevice();
  SharedDevice(const SharedDevice&) = delete;
  SharedDevice& operator=(const SharedDevice&) = delete;

  int device() const noexcept { return device_; }
  /// For what slices keep while they wait for other ranks.
  gpu::BufferPool& held() noexcept { return held_; }
  /// For what a slice needs only while the engine fills its stream. So it serves one slice at a
  /// time, however many are in flight. [engine]
  gpu::BufferPool& scratch(std::uint32_t slice) noexcept {
    return *scratch_[slice % kSliceStreams];
  }
  PinnedPool& pinned() noexcept { return pinned_; }

  /// The stream of a slice: a few take turns. It runs after the last change of states.
  gpu::StreamView stream(std::uint32_t slice);
  /// Where states change between steps. Call states_changed() afterwards.
  gpu::StreamView states_stream() const noexcept { return states_stream_; }
  void states_changed();
  /// A stream that has come as far when all that is in `theirs` now is done.
  gpu::StreamView follow(gpu::StreamView theirs);
  /// Waits for the slices' streams and for that of the states. Gives back what keep() has got.
  void synchronize();
  /// Copies from or to this may still be in a stream, which the engine does not wait for: a stream
  /// may be behind one that waits for works that it has yet to fail.
  void keep(PinnedLease messages);

  /// From now on the pinned pool has so many buffers of each size class at least.
  void reserve_pinned(const std::map<std::size_t, std::size_t>& counts);

  /// Takes the device memory that one more exchange needs beside the others, until withdraw().
  /// Returns larger scratch pools for swap_scratch(), and null where the present one is enough.
  /// Error OutOfMemory.
  ScratchPools reserve_device(const void* exchange, const MemoryDemand& demand);
  /// Puts those of `pools` that are not null to use, and leaves the former ones there. [engine]
  void swap_scratch(ScratchPools& pools) noexcept;
  /// The memory of this exchange serves those that come later.
  void withdraw(const void* exchange) noexcept;

  /// Clear, in the order of `stream`.
  StatusWord take_status(gpu::StreamView stream);
  void give_status(StatusWord status) noexcept;

  /// The one exchange whose kernels wait for peers, if there is one. For the thread that makes exchanges.
  std::weak_ptr<PeerExchange>& waiting_exchange() noexcept { return waiting_exchange_; }

  /// More slices than are ever exchanged at once: as many of the smallest as the default credit lets.
  static constexpr std::size_t kMostUnderWay = 16'384;

 private:
  const int device_;
  // All of high priority: what trains is in the others.
  gpu::Stream ready_stream_{gpu::StreamPriority::High}, states_stream_{gpu::StreamPriority::High};
  gpu::Event ready_, states_changed_;
  std::array<gpu::Stream, kSliceStreams> streams_{gpu::Stream(gpu::StreamPriority::High),
                                                  gpu::Stream(gpu::StreamPriority::High)};
  gpu::BufferPool held_;
  ScratchPools scratch_;
  PinnedPool pinned_;
  gpu::DeviceBuffer status_words_{kMostUnderWay * sizeof(std::uint32_t)};
  gpu::PinnedBuffer status_copies_{kMostUnderWay * sizeof(std::uint32_t)};
  std::weak_ptr<PeerExchange> waiting_exchange_;

  // One for each job: a thread that blocks inside CUDA must not hold up the engine's.
  std::mutex ready_mutex_, reserve_mutex_, status_mutex_, kept_mutex_;
  std::vector<PinnedLease> kept_;
  std::map<std::size_t, std::size_t> reserved_;  // pinned buffers, by size class
  std::map<const void*, MemoryDemand> demands_;  // by exchange
  std::vector<StatusWord> statuses_;
  std::size_t statuses_made_ = 0;
};

}  // namespace tersum::runtime
