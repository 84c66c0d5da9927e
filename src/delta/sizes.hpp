// The size of a round of a DeltaGather on GPUs, and the sizes of its buffers. Nothing here needs a
// GPU, so a job can ask before it allocates anything.
#pragma once

#include <cstddef>
#include <vector>

namespace tersum::delta {

/// On a GPU a round covers about so much of a share: long enough to hide the launches of its kernels.
inline constexpr std::size_t kMostRoundBytes = std::size_t{16} << 20;

/// What one rank of a DeltaGather works with.
struct Sizes {
  std::size_t round_bytes = 0;   ///< of a rank's share that one round really covers
  std::size_t gpu_bytes = 0;     ///< buffers on one rank's GPU, without the share
  std::size_t pinned_bytes = 0;  ///< its staging memory

  friend bool operator==(const Sizes&, const Sizes&) = default;
};

/// Returns the largest sizes over the ranks of a group on GPUs. Ranks with equal `host_ids` share a
/// host, and are assumed to get outboxes on their GPUs and to pin their shares. `round_limit` can only lower the size of a
/// round, and 0 stands for the default. Error InvalidArgument if there is no rank.
Sizes sizes_of(const std::vector<int>& host_ids, std::size_t round_limit);

/// Returns `bytes`, rounded up so that what follows begins at a whole packet of PCIe.
constexpr std::size_t aligned_for_parts(std::size_t bytes) noexcept {
  constexpr std::size_t kAlignment = 256;
  return (bytes + kAlignment - 1) / kAlignment * kAlignment;
}

/// Where the buffers of one round lie in its slot, both in pinned memory and in the outbox.
struct SlotLayout {
  /// The room for a kernel's task for one piece, and for one copy from a neighbour.
  static constexpr std::size_t kTaskBytes = 112, kFetchBytes = 16;

  /// A round has up to `bytes` of each part. `held`: the parts of this rank's share. `near`: the
  /// parts that travel inside the host as messages. `ranks`: of the group.
  SlotLayout(std::size_t bytes, std::size_t held, std::size_t near, std::size_t ranks);

  std::size_t pieces;      ///< of each part; a gpu::WeightPiece for each held piece comes first
  std::size_t part_room;   ///< holds the messages of a part, or its bytes at any alignment
  std::size_t fetches;     ///< where the gpu::CopyEnds of the neighbours' parts lie
  std::size_t rooms, end;  ///< where the rooms of the held and then the near parts lie
};

/// The facts about one rank from which all its buffers follow.
struct Geometry {
  /// The GPU memory in which a kernel adds up its results for one piece.
  static constexpr std::size_t kTallyBytes = 64;

  std::size_t ranks = 1, hosts = 1;  ///< of the group
  std::size_t held = 1;              ///< the parts of this rank's share
  std::size_t most_held = 1;         ///< the parts of the group's largest share
  bool has_neighbours = false;       ///< Other ranks of the group run on its host.
  bool has_outboxes = true;          ///< Otherwise pieces travel inside a host as messages.
  bool has_pinned_share = true;      ///< Otherwise the share lies on the GPU.
  std::size_t round_limit = 0;       ///< as for sizes_of()

  /// Returns the pieces of each part in a round, which are the same on all ranks.
  std::size_t pieces_in_round() const noexcept;
  /// Returns the layout for calls in which each rank gives `bytes`.
  SlotLayout layout_for(std::size_t bytes) const;
  /// Returns the size of an outbox, which is the same on all ranks.
  std::size_t outbox_bytes() const;
  std::size_t staging_bytes() const;
  std::size_t tally_bytes() const noexcept { return held * pieces_in_round() * kTallyBytes; }
  /// Returns the GPU memory that kernels work in: for the codes of a round's own pieces, and beside
  /// a pinned share for these pieces' old weights and for the codes of the other hosts.
  std::size_t work_bytes() const noexcept;
  /// Returns the sizes for an outbox that lies on the GPU, or else in pinned memory.
  Sizes sizes(bool has_peer_access) const;
};

}  // namespace tersum::delta
