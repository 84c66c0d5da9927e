#include "cuda/compressed/compressed.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <string>
#include <utility>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressed/composed.hpp"
#include "cuda/compressed/kernels.hpp"
#include "cuda/compressed/plan.hpp"
#include "cuda/compressors/methods.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu {
namespace {

/// All but geometry and memory.
TileGroup make_group(const Group& peers, const CompressedSettings& settings) {
  TileGroup group{};
  group.rank = peers.rank;
  group.size = peers.size;
  group.progress = peers.progress;
  group.mailbox = peers.mailbox;
  group.timeout_ns = peers.timeout_ns;
  group.blocks = settings.blocks;
  return group;
}

/// Fills in `group`'s geometry for the smallest GPU of all ranks, and returns the bytes of an arena.
std::size_t lay_out(TileGroup& group, const CardSize& card) {
  group.multiprocessors = std::min(card.multiprocessors, kMaxTileBlocks / kMaxResidentBlocks);
  group.shared_bytes = card.shared_bytes;
  group.reserved_bytes = card.reserved_bytes;
  const auto warps = static_cast<std::uint32_t>(group.most_blocks(kMaxResidentBlocks) * kTileWarps);
  group.queue_offset = (group.flags_of(warps) + kRunBytes - 1) / kRunBytes * kRunBytes;
  return group.runs_of(warps);
}

}  // namespace

struct CompressedCommunicator::State {
  PeerCommunicator& peers;
  TileGroup group;  // before the arena, which fills in its geometry
  PeerMap map;
  DeviceBuffer arena;
  DeviceBuffer tiles;

  State(PeerCommunicator& communicator, AllGatherBlobs all_gather,
        const CompressedSettings& settings)
      : peers(communicator),
        group(make_group(peers.group(), settings)),
        map(peers.rank(), peers.size(), std::move(all_gather)),
        arena(lay_out(group, map.smallest_card())),
        tiles(sizeof(TileProgress)) {
    load_tile_kernels_qint_nearest();
    load_tile_kernels_qint_stochastic();
    load_tile_kernels_sign();
    load_tile_kernels_cast();
    clear();
    const PeerBuffers arenas = map.map_on_all(arena);
    std::copy(arenas.data.begin(), arenas.data.end(), group.arena);
    group.tiles = tiles.as<TileProgress>();
  }

  /// Blocks until it is done.
  void clear() const {
    check(cudaMemset(arena.data(), 0, arena.bytes()), "cudaMemset");
    check(cudaMemset(tiles.data(), 0, tiles.bytes()), "cudaMemset");
    check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
  }

  void run_fused(const CompressedMethod& method, const CompressedSlice& slice, ReduceOp op,
                 StreamView stream) const {
    const TileCall call = plan_tiles(method, slice, op, group.size);
    const MethodParameters& parameters = method.parameters();
    switch (parameters.wire_id) {
      case compressors::wire_id::kFloat16:
        return launch_tiles_cast(group, call, DType::Float16, stream);
      case compressors::wire_id::kBFloat16:
        return launch_tiles_cast(group, call, DType::BFloat16, stream);
      case compressors::wire_id::kSign:
        return launch_tiles_sign(group, call, stream);
      default:
        return parameters.stochastic
                   ? launch_tiles_qint_stochastic(group, call, parameters.bits, stream)
                   : launch_tiles_qint_nearest(group, call, parameters.bits, stream);
    }
  }
};

CompressedCommunicator::CompressedCommunicator(PeerCommunicator& peers, AllGatherBlobs all_gather,
                                               CompressedSettings settings) {
  const DeviceGuard guard(peers.device());
  state_ = std::make_unique<State>(peers, std::move(all_gather), settings);
}

CompressedCommunicator::~CompressedCommunicator() = default;

void CompressedCommunicator::all_reduce(const CompressedMethod& method,
                                        const CompressedSlice& slice, ReduceOp op,
                                        StreamView stream) {
  if (slice.count == 0) return;
  const DeviceGuard guard(state_->peers.device());
  if (method.form() != CompressedMethod::Form::Fused) {
    return run_composed(state_->peers, method, slice, op, stream);
  }
  state_->group.timeout_ns = state_->peers.group().timeout_ns;
  state_->run_fused(method, slice, op, stream);
  if (method.coder().state_arrays() > 0)
    slice.state->mark_written(slice.context.offset, slice.count);
  if (method.feeds_back_sums()) {
    std::uint64_t begin[kMaxPeers + 1];
    share_out(slice.count, share_unit(method), state_->group.size, begin);
    const auto rank = static_cast<std::size_t>(state_->group.rank);
    slice.reducer_state->mark_written(slice.context.offset + begin[rank],
                                      begin[rank + 1] - begin[rank]);
  }
}

void CompressedCommunicator::renew(AllGatherBlobs all_gather) {
  const DeviceGuard guard(state_->peers.device());
  state_->map.meet_by(std::move(all_gather));
  state_->clear();  // of the group before it nothing runs any more
  state_->map.agree(true);
}

void CompressedCommunicator::close() {
  const DeviceGuard guard(state_->peers.device());
  check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
  state_->map.agree(true);
  state_->map.close();
}

}  // namespace tersum::gpu
