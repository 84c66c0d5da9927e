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
#include "src/device/streams/pinned_pool.hpp"
#include "src/engine/group.hpp"

namespace tersum::runtime {

class PeerExchange;

/// Streams, pools and status words. It lives as long as one of the exchanges does. Thread-safe.
class SharedDevice {
 public:
  using StatusWord = std::unique_ptr<gpu::DecodeStatus>;

  /// That of `group` on the device that is current.
  static std::shared_ptr<SharedDevice> of(const std::shared_ptr<Group>& group);

  SharedDevice();
  ~SharedDevice();
  SharedDevice(const SharedDevice&) = delete;
  SharedDevice& operator=(const SharedDevice&) = delete;

  int device() const noexcept { return device_; }
  gpu::BufferPool& memory() noexcept { return memory_; }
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

  /// Clear, in the order of `stream`.
  StatusWord take_status(gpu::StreamView stream);
  void give_status(StatusWord status) noexcept;

  /// The one exchange whose kernels wait for peers, if there is one. For the thread that makes exchanges.
  std::weak_ptr<PeerExchange>& waiting_exchange() noexcept { return waiting_exchange_; }

  /// More slices than are ever exchanged at once: as many of the smallest as the default credit lets.
  static constexpr std::size_t kMostUnderWay = 16'384;

 private:
  /// With two, one slice is prepared while another one is reduced. Not more: each busy stream takes
  /// one of CUDA's few queues (most_held_streams()).
  static constexpr std::size_t kStreams = 2;

  const int device_;
  // All of high priority: what trains is in the others.
  gpu::Stream ready_stream_{gpu::StreamPriority::High}, states_stream_{gpu::StreamPriority::High};
  gpu::Event ready_, states_changed_;
  std::array<gpu::Stream, kStreams> streams_{gpu::Stream(gpu::StreamPriority::High),
                                             gpu::Stream(gpu::StreamPriority::High)};
  gpu::BufferPool memory_;
  PinnedPool pinned_;
  gpu::DeviceBuffer status_words_{kMostUnderWay * sizeof(std::uint32_t)};
  gpu::PinnedBuffer status_copies_{kMostUnderWay * sizeof(std::uint32_t)};
  std::weak_ptr<PeerExchange> waiting_exchange_;

  // One for each job: a thread that blocks inside CUDA must not hold up the engine's.
  std::mutex ready_mutex_, reserve_mutex_, status_mutex_, kept_mutex_;
  std::vector<PinnedLease> kept_;
  std::map<std::size_t, std::size_t> reserved_;  // pinned buffers, by size class
  std::vector<StatusWord> statuses_;
  std::size_t statuses_made_ = 0;
};

}  // namespace tersum::runtime
