// Each kernel makes one pass: a warp holds a tile in registers, and hashes it, compares or changes
// it, and writes it to all places that need it. Records pass through shared memory, so that they
// cross PCIe in whole vectors.
#include <algorithm>
#include <cstdint>

#include "cuda/core/error.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/delta/changes.hpp"
#include "cuda/delta/tile.cuh"

namespace tersum::gpu {
namespace {

using namespace compressors::changes;
using namespace weights;

constexpr unsigned kWarps = 16, kThreads = kWarps * kWarpLanes;
constexpr unsigned kSlowBlocks = 16;  // as many as copy_by_kernel() needs to keep PCIe busy
/// A warp works on so many consecutive tiles before it reports to their summary.
constexpr unsigned kStripTiles = 4;
constexpr std::size_t kStripBytes = kStripTiles * kTileBytes;
constexpr unsigned kMaskVectors = kTileMaskBytes / kVectorBytes;

/// One warp's record in shared memory.
struct Record {
  uint4 vectors[kRecordBytes / kVectorBytes];

  __device__ std::uint8_t& mask_of(unsigned row) {
    return reinterpret_cast<std::uint8_t*>(vectors)[row * kWarpLanes + own_lane()];
  }
  __device__ std::uint16_t* differences() {
    return reinterpret_cast<std::uint16_t*>(vectors + kMaskVectors);
  }
};

/// Where this lane's differences stand in a record.
struct Places {
  unsigned first[kRows];  ///< by row
  unsigned count;         ///< of the whole tile

  /// One scan serves all rows, because each row's count has 16 bits of its own.
  __device__ explicit Places(const unsigned (&masks)[kRows]) : count(0) {
    unsigned long long counts = 0, totals = 0;
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row)
      counts |= static_cast<unsigned long long>(__popc(masks[row])) << 16 * row;
    const unsigned long long lower = sum_of_lower_lanes(counts, totals);
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row) {
      first[row] = count + static_cast<std::uint16_t>(lower >> 16 * row);
      count += static_cast<std::uint16_t>(totals >> 16 * row);
    }
  }

  /// Returns the length of the record in vectors.
  __device__ unsigned vectors() const {
    return kMaskVectors + (count + kVectorWords - 1) / kVectorWords;
  }
};

/// Writes the record of a tile to `to`. Returns false, and writes nothing, if it has not changed.
__device__ bool write_record(const Tile& now, const Tile& before, Record& record, std::byte* to) {
  unsigned masks[kRows] = {};
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
#pragma unroll
    for (unsigned i = 0; i < kVectorWords; ++i)
      masks[row] |= unsigned{now.rows[row].word(i) != before.rows[row].word(i)} << i;
  }
  const Places places(masks);
  if (places.count == 0) return false;
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
    record.mask_of(row) = static_cast<std::uint8_t>(masks[row]);
    std::uint16_t* next = record.differences() + places.first[row];
#pragma unroll
    for (unsigned i = 0; i < kVectorWords; ++i)
      if ((masks[row] >> i & 1) != 0)
        *next++ = fold(now.rows[row].word(i), before.rows[row].word(i));
  }
  __syncwarp();
  for (unsigned i = own_lane(); i < places.vectors(); i += kWarpLanes)
    __stcs(reinterpret_cast<uint4*>(to) + i, record.vectors[i]);
  __syncwarp();
  return true;
}

/// Applies the record at `from` to a tile.
__device__ void apply_record(const std::byte* from, Record& record, Tile& tile) {
  const auto* const vectors = reinterpret_cast<const uint4*>(from);
  if (own_lane() < kMaskVectors) record.vectors[own_lane()] = __ldcs(vectors + own_lane());
  __syncwarp();
  unsigned masks[kRows];
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) masks[row] = record.mask_of(row);
  const Places places(masks);
  for (unsigned i = kMaskVectors + own_lane(); i < places.vectors(); i += kWarpLanes)
    record.vectors[i] = __ldcs(vectors + i);
  __syncwarp();
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
    const std::uint16_t* next = record.differences() + places.first[row];
#pragma unroll
    for (unsigned i = 0; i < kVectorWords; ++i)
      if ((masks[row] >> i & 1) != 0)
        tile.rows[row].set_word(i, unfold(*next++, tile.rows[row].word(i)));
  }
  __syncwarp();
}

/// The tiles that a warp works on together.
struct Strip {
  std::size_t begin;  ///< in the run
  unsigned piece, first_tile;

  __device__ explicit Strip(std::size_t at)
      : begin(at),
        piece(static_cast<unsigned>(at / kPieceBytes)),
        first_tile(static_cast<unsigned>(at % kPieceBytes / kTileBytes)) {}

  __device__ static std::size_t first() {
    return (std::size_t{blockIdx.x} * kWarps + threadIdx.x / kWarpLanes) * kStripBytes;
  }
  __device__ static std::size_t step() { return std::size_t{gridDim.x} * kWarps * kStripBytes; }

  __device__ bool is_in(std::uint32_t pieces) const { return (pieces >> piece & 1) != 0; }
  /// Returns the bytes of its tile `t` in a run of `bytes`, which are 0 behind the run's end.
  __device__ unsigned length(unsigned t, std::size_t bytes) const {
    const std::size_t at = begin + t * kTileBytes;
    if (at >= bytes) return 0;
    return static_cast<unsigned>(bytes - at < kTileBytes ? bytes - at : kTileBytes);
  }
};

/// Adds the hashes of all lanes to a summary, and the tiles in `changed`, which no other warp has.
__device__ void report(Summary& summary, const Hash& hash, unsigned first_tile, unsigned changed) {
  const auto sum = sum_in_first_lane<unsigned long long>(hash.sum);
  __syncwarp();  // CUB uses its storage again
  const auto products = sum_in_first_lane<unsigned long long>(hash.products);
  if (own_lane() != 0) return;
  atomicAdd(reinterpret_cast<unsigned long long*>(&summary.hash.sum), sum);
  atomicAdd(reinterpret_cast<unsigned long long*>(&summary.hash.products), products);
  if (changed != 0) atomicAdd(&summary.tiles[first_tile / 32], changed << first_tile % 32);
}

__global__ __launch_bounds__(kThreads) void find_kernel(const std::byte* input, WeightRun run) {
  __shared__ Record records[kWarps];
  for (std::size_t begin = Strip::first(); begin < run.bytes; begin += Strip::step()) {
    const Strip strip(begin);
    const bool is_whole = strip.is_in(run.whole);
    if (!is_whole && !strip.is_in(run.changed)) continue;
    const std::size_t room = strip.piece * WeightRun::kPieceRoom;
    Hash hash;
    unsigned changed = 0;
    for (unsigned t = 0; t < kStripTiles && strip.length(t, run.bytes) > 0; ++t) {
      const std::size_t at = begin + t * kTileBytes, tile = strip.first_tile + t;
      const unsigned length = strip.length(t, run.bytes);
      const Tile now = load_tile(input + at, length);
      if (is_whole) {
        store_tile(run.records, room + tile * kTileBytes, length, now);
      } else {
        const Tile before = load_tile(run.share + at, length);
        add_to_hash(hash, now, static_cast<unsigned>(tile * kTileBytes), length);
        std::byte* const record = run.records + room + tile * kRecordBytes;
        if (write_record(now, before, records[threadIdx.x / kWarpLanes], record)) changed |= 1 << t;
      }
      if (is_whole || (changed >> t & 1) != 0) store_tile(run.share, at, length, now);
      store_tile(run.output, at, length, now);
      store_tile(run.outbox, at, length, now);
    }
    if (!is_whole) report(run.summaries[strip.piece], hash, strip.first_tile, changed);
  }
}

__global__ __launch_bounds__(kThreads) void apply_kernel(WeightRun run) {
  __shared__ Record records[kWarps];
  for (std::size_t begin = Strip::first(); begin < run.bytes; begin += Strip::step()) {
    const Strip strip(begin);
    const bool is_whole = strip.is_in(run.whole);
    if (!is_whole && !strip.is_in(run.changed)) continue;
    const std::byte* const room = run.records + strip.piece * WeightRun::kPieceRoom;
    Hash hash;
    for (unsigned t = 0; t < kStripTiles && strip.length(t, run.bytes) > 0; ++t) {
      const std::size_t at = begin + t * kTileBytes, tile = strip.first_tile + t;
      const unsigned length = strip.length(t, run.bytes);
      Tile now = load_tile(is_whole ? room + tile * kTileBytes : run.share + at, length);
      const bool has_record = !is_whole && run.summaries[strip.piece].has(tile);
      if (has_record)
        apply_record(room + tile * kRecordBytes, records[threadIdx.x / kWarpLanes], now);
      if (!is_whole) add_to_hash(hash, now, static_cast<unsigned>(tile * kTileBytes), length);
      if (is_whole || has_record) store_tile(run.share, at, length, now);
      store_tile(run.output, at, length, now);
      store_tile(run.outbox, at, length, now);
    }
    if (!is_whole) report(run.summaries[strip.piece], hash, strip.first_tile, 0);
  }
}

unsigned blocks_for(const WeightRun& run) {
  constexpr std::size_t kBlockBytes = kWarps * kStripBytes;
  const auto blocks = static_cast<unsigned>((run.bytes + kBlockBytes - 1) / kBlockBytes);
  return run.is_slow ? std::min(blocks, kSlowBlocks) : blocks;
}

}  // namespace

void find_changes(StreamView stream, const std::byte* input, const WeightRun& run) {
  if (run.bytes == 0) return;
  find_kernel<<<blocks_for(run), kThreads, 0, stream.get()>>>(input, run);
  check_launch("find_kernel");
}

void apply_changes(StreamView stream, const WeightRun& run) {
  if (run.bytes == 0) return;
  apply_kernel<<<blocks_for(run), kThreads, 0, stream.get()>>>(run);
  check_launch("apply_kernel");
}

void load_change_kernels() {
  load_module(reinterpret_cast<const void*>(&find_kernel));
  load_module(reinterpret_cast<const void*>(&apply_kernel));
}

}  // namespace tersum::gpu
