// Each kernel makes one pass: a warp holds a tile in registers, and hashes it, compares or changes
// it, and writes it to all places that need it. Records pass through shared memory, so that they
// cross PCIe in whole vectors. A block reads its tasks from the batch and writes its results there,
// so a launch needs no copy before or after it, and no block depends on another one.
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
constexpr unsigned kFastBlocks = 256;
/// A warp works on a strip of so many consecutive tiles of its block's section.
constexpr unsigned kStripTiles = WeightPiece::kSectionTiles / kWarps;
constexpr std::size_t kSectionBytes = WeightPiece::kSectionTiles * kTileBytes;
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

using Task = WeightPiece::Task;

/// The tiles that a warp works on together.
struct Strip {
  unsigned first_tile;  ///< in the piece
  unsigned changed;     ///< a bit for each of its tiles that has a record
  Hash hash;            ///< of this lane's words

  /// Returns where its tile `t` begins in the piece.
  __device__ unsigned at(unsigned t) const { return (first_tile + t) * unsigned{kTileBytes}; }
  /// Returns the bytes of its tile `t`, which are 0 behind the end of the piece.
  __device__ unsigned length(unsigned t, const Task& task) const {
    if (at(t) >= task.bytes) return 0;
    return task.bytes - at(t) < kTileBytes ? task.bytes - at(t) : unsigned{kTileBytes};
  }
  __device__ std::byte* record(unsigned t, const Task& task) const {
    return task.records + (first_tile + t) * kRecordBytes;
  }
  __device__ bool has_changed(unsigned t) const { return (changed >> t & 1) != 0; }

  /// Writes the present weights of tile `t` to all places that need them.
  __device__ void store(unsigned t, const Task& task, unsigned bytes, const Tile& now) const {
    if (task.is_whole || has_changed(t)) store_tile(task.share, at(t), bytes, now);
    store_tile(task.output, at(t), bytes, now);
    store_tile(task.outbox, at(t), bytes, now);
  }
};

__device__ void find_in_strip(const Task& task, Strip& strip, Record& record) {
  for (unsigned t = 0; t < kStripTiles && strip.length(t, task) > 0; ++t) {
    const unsigned at = strip.at(t), length = strip.length(t, task);
    const Tile now = load_tile(task.input + at, length);
    if (task.is_whole) {
      store_tile(task.records, at, length, now);
    } else {
      const Tile before = load_tile(task.share + at, length);
      add_to_hash(strip.hash, now, at, length);
      if (write_record(now, before, record, strip.record(t, task))) strip.changed |= 1u << t;
    }
    strip.store(t, task, length, now);
  }
}

__device__ void apply_to_strip(const Task& task, Strip& strip, Record& record) {
  for (unsigned t = 0; t < kStripTiles && strip.length(t, task) > 0; ++t) {
    const unsigned at = strip.at(t), length = strip.length(t, task);
    Tile now = load_tile((task.is_whole ? task.records : task.share) + at, length);
    if (!task.is_whole) {
      if (strip.has_changed(t)) apply_record(strip.record(t, task), record, now);
      add_to_hash(strip.hash, now, at, length);
    }
    strip.store(t, task, length, now);
  }
}

/// What a block knows about its section, in shared memory.
struct Board {
  Task task;
  std::uint64_t given_tiles;
  unsigned long long sums[kWarps], products[kWarps];
  unsigned changed[kWarps];

  /// All lanes of a warp call it.
  __device__ void report(unsigned warp, const Strip& strip) {
    const auto sum = sum_in_first_lane<unsigned long long>(strip.hash.sum);
    __syncwarp();  // CUB uses its storage again
    const auto product = sum_in_first_lane<unsigned long long>(strip.hash.products);
    if (own_lane() != 0) return;
    sums[warp] = sum;
    products[warp] = product;
    changed[warp] = strip.changed;
  }

  __device__ WeightPiece::Section total() const {
    WeightPiece::Section all;
    for (unsigned warp = 0; warp < blockDim.x / kWarpLanes; ++warp) {
      all.hash.sum += sums[warp];
      all.hash.products += products[warp];
      all.tiles |= std::uint64_t{changed[warp]} << warp * kStripTiles;
    }
    return all;
  }
};

/// Works on the first `sections` of each of `count` pieces. Only a block's first thread touches the
/// pieces, and it has the board to itself from the second barrier to the next first one.
template <bool kFinds>
__global__ __launch_bounds__(kThreads) void changes_kernel(WeightPiece* pieces, unsigned count,
                                                           unsigned sections) {
  __shared__ Record records[kWarps];
  __shared__ Board board;
  const unsigned warp = threadIdx.x / kWarpLanes;
  for (unsigned i = blockIdx.x; i < count * sections; i += gridDim.x) {
    WeightPiece& piece = pieces[i / sections];
    const unsigned section = i % sections;
    if (threadIdx.x == 0) {
      const std::uint64_t tiles = kFinds ? 0 : piece.sections[section].tiles;
      board.task = piece.task;
      board.given_tiles = tiles;
    }
    __syncthreads();
    const auto given = static_cast<unsigned>(board.given_tiles >> warp * kStripTiles);
    Strip strip{(section * kWarps + warp) * kStripTiles, given % (1u << kStripTiles), {}};
    const Task task = board.task;
    if constexpr (kFinds)
      find_in_strip(task, strip, records[warp]);
    else
      apply_to_strip(task, strip, records[warp]);
    if (!task.is_whole) board.report(warp, strip);
    __syncthreads();
    if (threadIdx.x == 0 && !task.is_whole) piece.sections[section] = board.total();
  }
}

template <bool kFinds>
void launch_batch(StreamView stream, const WeightBatch& batch) {
  const auto count = static_cast<unsigned>(batch.count);
  const auto sections = static_cast<unsigned>((batch.longest + kSectionBytes - 1) / kSectionBytes);
  const unsigned blocks = std::min(count * sections, batch.is_slow ? kSlowBlocks : kFastBlocks);
  if (blocks == 0) return;
  const std::size_t strips = (tiles_of(batch.longest) + kStripTiles - 1) / kStripTiles;
  const auto threads = static_cast<unsigned>(std::min<std::size_t>(strips, kWarps)) * kWarpLanes;
  changes_kernel<kFinds><<<blocks, threads, 0, stream.get()>>>(batch.pieces, count, sections);
  check_launch("changes_kernel");
}

}  // namespace

void find_changes(StreamView stream, const WeightBatch& batch) {
  launch_batch<true>(stream, batch);
}

void apply_changes(StreamView stream, const WeightBatch& batch) {
  launch_batch<false>(stream, batch);
}

void load_change_kernels() {
  load_module(reinterpret_cast<const void*>(&changes_kernel<true>));
  load_module(reinterpret_cast<const void*>(&changes_kernel<false>));
}

}  // namespace tersum::gpu
