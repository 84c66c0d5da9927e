#include "cuda/compressed/plan.hpp"

#include <algorithm>
#include <bit>

#include "compressors/wire/partition.hpp"
#include "compressors/wire/philox.hpp"
#include "cuda/collectives/plan.hpp"
#include "cuda/compressors/methods.hpp"

namespace tersum::gpu {
namespace {

/// What shares of methods without blocks are made of: a few lines of memory.
constexpr std::size_t kCastUnit = 256;

/// Elements of a share from which on warps send several tiles at a time.
constexpr std::uint64_t kLongShare = std::uint64_t{8} << 20;

TileMemory memory_of(const DeviceCompressorState* state, std::uint64_t offset) {
  return {state->current(0, offset), state->next(0, offset)};
}

}  // namespace

void share_out(std::size_t count, std::size_t block, int ranks,
               std::uint64_t (&begin)[kMaxPeers + 1], std::size_t tile) noexcept {
  for (int r = 0; r <= ranks; ++r) begin[r] = compressors::share_begin(count, block, tile, ranks, r);
}

std::size_t share_unit(const CompressedMethod& method) noexcept {
  const std::size_t block = method.parameters().block;
  return block == 0 ? kCastUnit : block;
}

TileCall plan_tiles(const CompressedMethod& method, const CompressedSlice& slice, ReduceOp op,
                    int ranks) {
  TileCall call{};
  call.input = slice.input;
  call.output = slice.output;
  const std::size_t unit = share_unit(method);
  std::uint64_t begin[kMaxPeers + 1];
  share_out(slice.count, unit, ranks, begin);
  std::uint64_t longest = 0;
  for (int r = 0; r < ranks; ++r) {
    const std::uint64_t count = begin[r + 1] - begin[r];
    longest = std::max(longest, count);
    call.shares[r] = {begin[r], static_cast<std::uint32_t>((count + kTile - 1) / kTile),
                      static_cast<std::uint32_t>(count / kTile),
                      static_cast<std::uint32_t>(count % kTile)};
  }
  call.run = longest >= kLongShare ? kMaxRun : 1;
  call.runs = static_cast<std::uint32_t>((longest + kTile * call.run - 1) / (kTile * call.run));
  const std::uint64_t offset = slice.context.offset;
  if (method.coder().state_arrays() > 0) call.sender = memory_of(slice.state, offset);
  if (method.feeds_back_sums()) call.reducer = memory_of(slice.reducer_state, offset);
  call.aligned = true;
  for (const float* array :
       {slice.input, static_cast<const float*>(slice.output), call.sender.residual,
        static_cast<const float*>(call.sender.residual_next), call.reducer.residual,
        static_cast<const float*>(call.reducer.residual_next)}) {
    call.aligned = call.aligned && is_aligned(array, 16);
  }
  call.block = static_cast<std::uint32_t>(unit);
  call.block_shift = std::countr_zero(call.block);
  call.factor = call.divisor = 1.0f;
  if (op == ReduceOp::Average) {
    const auto size = static_cast<float>(ranks);
    const bool exact = std::has_single_bit(static_cast<unsigned>(ranks));
    (exact ? call.factor : call.divisor) = exact ? 1.0f / size : size;
  }
  call.world_rank = slice.context.rank;
  call.draws = compressors::draw_stream(slice.context, compressors::Purpose::Rounding);
  call.offset = offset;
  return call;
}

}  // namespace tersum::gpu
