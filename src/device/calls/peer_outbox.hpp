// Memory in which a rank leaves elements for the other ranks of its host to read.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "cuda/collectives/peer_map.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "src/device/streams/shared_pinned.hpp"
#include "src/engine/group.hpp"

namespace tersum {

class Session;

namespace runtime {

/// One buffer of fixed size on each GPU of a host, mapped by all of them. No kernel waits for it: the
/// engines tell each other in messages what lies where, and when it has been read. On a host without
/// peer access the buffers lie in pinned memory, where the same kernels use them over PCIe.
///
/// A session keeps each to its end, and hands it out again: peers have it mapped until then.
/// Thread-safe.
class PeerOutbox {
 public:
  enum class Use : bool {
    Shared,    ///< all such users of these GPUs get the same one, and take() their room
    Exclusive  ///< the user has all of it for as long as it keeps the pointer
  };

  /// Collective over `group`, blocks; for the device that is current. Null on all ranks unless the
  /// ranks of every host can map each other's buffers. A shared one keeps its first `bytes`.
  static std::shared_ptr<PeerOutbox> open(const Session& session,
                                          const std::shared_ptr<Group>& group, std::size_t bytes,
                                          Use use = Use::Shared);

  /// False if this host's buffers lie in pinned memory.
  bool has_peer_access() const noexcept { return has_peer_access_; }
  /// True if CUDA offers this host peer access, even if that is broken or forbidden.
  bool is_offered_peer_access() const noexcept { return has_peer_access_ || is_withheld_; }
  /// The most blocks for a kernel that copies from or into the buffers. Over NVLink it gets as many
  /// as a collective does, and else the few that fill PCIe.
  unsigned copy_blocks() const noexcept { return copy_blocks_; }

  /// The offset of `bytes` in this rank's buffer; none if there is no room now. Never waits.
  std::optional<std::size_t> take(std::size_t bytes);
  /// No peer reads it any more.
  void give_back(std::size_t offset) noexcept;
  /// A peer that has not heard of a failure may still read it. It is kept until reclaim().
  void abandon(std::size_t offset) noexcept;
  /// All ranks have met since the failure.
  void reclaim() noexcept;

  /// These bytes of the buffer of a world rank of this host. Error Protocol if it has no such.
  std::byte* at(int world_rank, std::uint64_t offset, std::size_t bytes) const;

 private:
  struct Slot {
    std::size_t bytes;
    bool is_abandoned;
  };

  PeerOutbox(std::vector<int> members, std::uint64_t number, Use use, std::size_t wanted_bytes);
  static std::shared_ptr<PeerOutbox> make(const Session& session,
                                          const std::shared_ptr<Group>& group, std::size_t bytes,
                                          Use use);
  void map_on_gpus(const Session& session, const std::shared_ptr<Group>& host);
  bool map_pinned(const Session& session, const std::shared_ptr<Group>& host);

  const std::vector<int> members_;  // world ranks
  const int device_;
  const std::uint64_t number_;  // the same on all members, and given once in the job
  const Use use_;
  const std::size_t wanted_bytes_;
  std::size_t bytes_ = 0;  // of each buffer: the least that a member wants
  bool is_mapped_ = false, has_peer_access_ = false, is_withheld_ = false;
  unsigned copy_blocks_ = gpu::kPcieBlocks;
  gpu::DeviceBuffer memory_;
  std::optional<gpu::PeerMap> map_;
  std::vector<std::unique_ptr<SharedPinned>> pinned_;
  std::vector<std::byte*> buffers_;  // by member
  std::mutex mutex_;
  std::map<std::size_t, Slot> taken_;  // by offset
};

}  // namespace runtime
}  // namespace tersum
