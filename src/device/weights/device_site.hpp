// A DeltaGather for tensors on a GPU: its streams, its staging memory and its shares.
#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/stream.hpp"
#include "src/delta/pages.hpp"
#include "src/delta/site.hpp"
#include "src/device/calls/peer_outbox.hpp"
#include "src/engine/engine.hpp"
#include "src/engine/external_event.hpp"

namespace tersum::delta {

/// Pages that the kernels of the current GPU can use, too. They lie on its NUMA node, if that has
/// room. Error OutOfMemory.
class PinnedPages {
 public:
  explicit PinnedPages(std::size_t bytes);
  ~PinnedPages();
  PinnedPages(const PinnedPages&) = delete;
  PinnedPages& operator=(const PinnedPages&) = delete;

  std::span<std::byte> bytes() const noexcept { return pages_.bytes(); }
  /// Returns the address at which kernels see one of these bytes. Under WSL it is another one.
  std::byte* for_kernels(const void* byte) const noexcept {
    return on_device_ + (static_cast<const std::byte*>(byte) - bytes().data());
  }

 private:
  const int device_ = gpu::current_device();
  Pages pages_;
  std::byte* on_device_ = nullptr;
};

/// No stream of it ever waits for another one: the engine starts a kernel or a copy when all that it
/// needs is there. So it works beside NCCL.
class DeviceSite final : public Site {
 public:
  /// See open_device_site().
  DeviceSite(const CommunicatorState& state, const DeltaMemory& memory, std::size_t round_limit);

  std::shared_ptr<DeltaCopies> allocate(std::size_t count, std::size_t bytes) override;
  Readiness admit(const Call& call, Stream stream) override;
  Difference compare(const std::byte* sent, std::span<const Shard> shards, Stream stream) override;
  std::size_t pieces_in_round() const noexcept override { return geometry_.pieces_in_round(); }
  bool has_outboxes() const noexcept override { return outbox_ != nullptr; }
  Sizes sizes() const override;
  std::vector<Room> rooms_for(const Call& call, const Rounds& rounds) override;
  std::unique_ptr<Workspace> workspace(const Context& context) override;
  runtime::Task<> read_copy(runtime::Operation& op, const std::byte* kept,
                            std::span<std::byte> to) override;

 private:
  friend class DeviceWorkspace;

  std::array<const gpu::Stream*, 5> streams() const noexcept {
    return {&packs_, &unpacks_, &fetches_, &uploads_, &downloads_};
  }
  /// Returns pinned memory of at least `bytes` that no other comparison uses.
  std::shared_ptr<PinnedPages> table_for(std::size_t bytes);

  runtime::Engine& engine_;
  const int device_;
  const DeltaPlace place_;
  Geometry geometry_;
  // The rounds of a call are in different steps at once, so each step has its stream.
  gpu::Stream packs_{gpu::StreamPriority::High}, unpacks_{gpu::StreamPriority::High},
      fetches_{gpu::StreamPriority::High};
  gpu::Stream uploads_{gpu::StreamPriority::High}, downloads_{gpu::StreamPriority::High};
  gpu::DeviceBuffer tallies_;  ///< one for each held piece of a round; the own ones come first
  gpu::DeviceBuffer work_;     ///< see Geometry::work_bytes()
  std::shared_ptr<runtime::PeerOutbox> outbox_;
  std::optional<PinnedPages> staging_;
  std::size_t next_room_ = 0;
  PinnedPages read_buffer_{compressors::changes::kPieceBytes};
  std::shared_ptr<runtime::ExternalEvent> end_of_last_read_;
  std::mutex tables_mutex_;
  std::vector<std::shared_ptr<PinnedPages>> tables_;
};

}  // namespace tersum::delta
