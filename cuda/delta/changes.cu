// Each kernel makes one pass: a warp holds a tile in registers, and hashes it, compares or changes
// it, and writes it to all places that need it. Codes pass through shared memory, so that they cross
// PCIe in whole rows. A warp reads its tasks from the batch, and the last one of a piece writes the
// result there. So a launch needs no copy before or after it, and no warp waits for another one.
#include <algorithm>
#include <bit>
#include <cstdint>

#include "cuda/core/error.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/core/launch.cuh"
#include "cuda/delta/changes.hpp"
#include "cuda/delta/tile_code.cuh"

namespace tersum::gpu {
namespace {

using namespace weights;
using compressors::changes::Hash;
using Search = WeightPiece::Search;
using Verdict = WeightPiece::Verdict;

constexpr unsigned kWarps = 8, kThreads = kWarps * kWarpLanes;
constexpr unsigned kSlowBlocks = 16;  // as many as copy_by_kernel() needs to keep PCIe busy
constexpr unsigned kFastBlocks = 512;
/// A warp takes a strip of consecutive tiles at a time, so that it reads its task seldom.
constexpr unsigned kLeastStripTiles = 4, kMostStripTiles = kWarpLanes;
constexpr unsigned kHashWords = sizeof(Hash) / 4;

/// One warp's shared memory.
struct Desk {
  Coding coding;
  WeightPiece task;
};
static_assert(kWarps * sizeof(Desk) < 63 << 10, "A T4 gives a block no more than 64 KiB.");

/// A changed tile's entry in the message.
struct Entry {
  std::uint32_t bits;

  __device__ static Entry of(unsigned offset, unsigned words, bool is_wide) {
    return {offset | words << 18 | unsigned{is_wide} << 29};
  }
  __device__ unsigned offset() const { return bits & 0x3ffffu; }
  __device__ unsigned words() const { return bits >> 18 & 0x7ffu; }
  __device__ bool is_wide() const { return (bits >> 29 & 1) != 0; }
  __device__ bool has_stray_bits() const { return bits >> 30 != 0; }
};

/// The tiles that a warp works on together. Lane t looks after the entry and the hash of tile t.
struct Strip {
  const WeightPiece& task;
  PieceTally& tally;
  unsigned first_tile, most_tiles;
  unsigned piece_tiles = (task.bytes + kTileBytes - 1) / kTileBytes;
  unsigned tiles = min(most_tiles, piece_tiles - min(piece_tiles, first_tile));
  Hash hash{};  ///< of this lane's words

  /// Returns where its tile `t` begins in the piece.
  __device__ unsigned at(unsigned t) const { return (first_tile + t) * kTileBytes; }
  __device__ unsigned length(unsigned t) const { return min(task.bytes - at(t), kTileBytes); }
  __device__ std::uint32_t* message() const {
    return reinterpret_cast<std::uint32_t*>(task.message);
  }
  __device__ unsigned own_entry() const { return kHashWords + first_tile + own_lane(); }
  __device__ unsigned first_code() const { return kHashWords + piece_tiles; }

  /// Adds a tile to the strip's hash, and returns this lane's part of that.
  __device__ Hash add_hash(unsigned t, const Tile& tile) {
    Hash own;
    add_to_hash(own, tile, at(t), length(t));
    hash = {hash.sum + own.sum, hash.products + own.products};
    return own;
  }
  __device__ void hand_out(unsigned t, const Tile& tile) const {
    store_tile(task.output, at(t), length(t), tile);
    store_tile(task.outbox, at(t), length(t), tile);
  }

  /// Adds the hash to the tally. In one lane of the piece's last strip it returns true, and moves the
  /// tally to `total`, with the piece's length added as on the wire.
  __device__ bool finish(PieceTally& total) const {
    const Hash all = sum_of_all_lanes(hash);
    if (own_lane() != 0) return false;
    atomicAdd(&tally.sum, static_cast<unsigned long long>(all.sum));
    atomicAdd(&tally.products, static_cast<unsigned long long>(all.products));
    __threadfence();
    if ((atomicAdd(&tally.strips, 1u) + 1) * most_tiles < piece_tiles) return false;
    __threadfence();
    total = {atomicExch(&tally.sum, 0ull) + task.bytes, atomicExch(&tally.products, 0ull),
             atomicExch(&tally.words, 0u), atomicExch(&tally.strips, 0u),
             atomicExch(&tally.faults, 0u)};
    return true;
  }
};

/// All loads of a lane are in flight at once, because each may cross PCIe.
__device__ void copy_words(std::uint32_t* to, const std::uint32_t* from, unsigned words) {
  constexpr unsigned kEach = 8;
  for (unsigned first = own_lane(); first < words; first += kEach * kWarpLanes) {
    std::uint32_t some[kEach];
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i)
      if (first + i * kWarpLanes < words) some[i] = from[first + i * kWarpLanes];
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i)
      if (first + i * kWarpLanes < words) to[first + i * kWarpLanes] = some[i];
  }
}

/// Appends the code of tile `t` to the message, unless that has become as long as the piece.
__device__ Entry append(const Strip& strip, unsigned t, const LaneChanges& changes,
                        Coding& coding) {
  const unsigned plain = (strip.length(t) + 3) / 4;
  const unsigned coded = encode(changes, coding, min(plain - 1, kMostCodeWords));
  const unsigned words = coded > 0 ? coded : plain;
  unsigned offset = 0;
  if (own_lane() == 0) offset = strip.first_code() + atomicAdd(&strip.tally.words, words);
  offset = __shfl_sync(kAllLanes, offset, 0);
  __syncwarp();
  if (4 * (offset + words) < strip.task.bytes)
    copy_words(strip.message() + offset, coded > 0 ? coding.code : coding.plain(), words);
  __syncwarp();
  return Entry::of(offset, words, changes.is_wide);
}

/// Keeps the hash of tile `t`, whose last one is `kept` in lane t. Returns whether they differ.
__device__ bool renew_hash(const Strip& strip, unsigned t, const Hash& own, const Hash& kept) {
  const Hash now = sum_of_all_lanes(own);
  const bool is_new = own_lane() == t && (strip.task.search != Search::ByHashes ||
                                          now.sum != kept.sum || now.products != kept.products);
  if (is_new) strip.task.hashes[strip.first_tile + t] = now;
  return __any_sync(kAllLanes, is_new) != 0;
}

__device__ void pack_strip(Strip& strip, Coding& coding, WeightPiece& result) {
  const WeightPiece& task = strip.task;
  const Search search = task.search;
  Hash kept;
  if (search == Search::ByHashes && own_lane() < strip.tiles)
    kept = task.hashes[strip.first_tile + own_lane()];
  Entry own{};
  for (unsigned t = 0; t < strip.tiles; ++t) {
    const unsigned at = strip.at(t), length = strip.length(t);
    const Tile now = load_tile(task.input + at, length);
    Tile before{};
    if (search == Search::Compare) before = load_tile(task.share + at, length);
    strip.hand_out(t, now);
    if (search != Search::None || task.hashes != nullptr) {
      const Hash hash = strip.add_hash(t, now);
      if (task.hashes != nullptr && !renew_hash(strip, t, hash, kept)) continue;
    }
    if (search == Search::ByHashes) before = load_tile(task.share + at, length);
    if (search != Search::None && !differ(now, before)) continue;
    store_tile(task.share, at, length, now);
    if (search == Search::None) {
      store_tile(task.message, at, length, now);
      continue;
    }
    const Entry entry = append(strip, t, subtract(now, before, coding), coding);
    if (own_lane() == t) own = entry;
  }
  if (search == Search::None) return;
  if (own_lane() < strip.tiles && 4 * strip.first_code() < task.bytes)
    strip.message()[strip.own_entry()] = own.bits;
  PieceTally total;
  if (!strip.finish(total)) return;
  const unsigned bytes = 4 * (total.words == 0 ? kHashWords : strip.first_code() + total.words);
  if (bytes < task.bytes) *reinterpret_cast<Hash*>(task.message) = {total.sum, total.products};
  result.message_bytes = bytes < task.bytes ? bytes : 0;
}

/// Applies the code that `entry` names to tile `t`. Returns false if there is no such code.
__device__ bool apply(const Strip& strip, unsigned t, Entry entry, Coding& coding, Tile& tile) {
  const unsigned words = entry.words(), plain = (strip.length(t) + 3) / 4;
  if (entry.has_stray_bits() || entry.offset() < strip.first_code() ||
      entry.offset() + words > strip.task.message_bytes / 4 || words == 0 || words > plain ||
      (words < plain && words > kMostCodeWords))
    return false;
  __syncwarp();
  copy_words(words == plain ? coding.plain() : coding.code, strip.message() + entry.offset(),
             words);
  if (words == plain)
    for (unsigned i = words + own_lane(); i < kTileWords; i += kWarpLanes) coding.plain()[i] = 0;
  __syncwarp();
  if (words < plain && !decode(coding, words, entry.is_wide())) return false;
  add(coding, entry.is_wide(), tile);
  return true;
}

__device__ Verdict verdict_of(const Strip& strip, const PieceTally& total) {
  const unsigned bytes = 4 * (total.words == 0 ? kHashWords : strip.first_code() + total.words);
  if (total.faults != 0 || bytes != strip.task.message_bytes) return Verdict::Malformed;
  const Hash sent = *reinterpret_cast<const Hash*>(strip.task.message);
  return sent.sum == total.sum && sent.products == total.products ? Verdict::Right : Verdict::Wrong;
}

__device__ void unpack_strip(Strip& strip, Coding& coding, WeightPiece& result) {
  const WeightPiece& task = strip.task;
  const bool is_whole = task.message_bytes == task.bytes;
  Entry own{};
  if (!is_whole && own_lane() < strip.tiles && 4 * strip.first_code() <= task.message_bytes)
    own.bits = strip.message()[strip.own_entry()];
  unsigned words = 0, faults = 0;
  for (unsigned t = 0; t < strip.tiles; ++t) {
    const unsigned at = strip.at(t), length = strip.length(t);
    Tile tile = load_tile((is_whole ? task.message : task.share) + at, length);
    const Entry entry{__shfl_sync(kAllLanes, own.bits, static_cast<int>(t))};
    if (entry.bits != 0 && !apply(strip, t, entry, coding, tile)) ++faults;
    words += entry.words();
    if (is_whole || entry.bits != 0) store_tile(task.share, at, length, tile);
    strip.hand_out(t, tile);
    if (!is_whole) strip.add_hash(t, tile);
  }
  if (is_whole) return;
  if (own_lane() == 0 && words != 0) atomicAdd(&strip.tally.words, words);
  if (own_lane() == 0 && faults != 0) atomicAdd(&strip.tally.faults, faults);
  PieceTally total;
  if (strip.finish(total)) result.verdict = verdict_of(strip, total);
}

/// Works on the first `strips` of each of `count` pieces.
template <bool kPacks>
__global__ __launch_bounds__(kThreads, 2) void changes_kernel(WeightPiece* pieces,
                                                              PieceTally* tallies, unsigned count,
                                                              unsigned strips,
                                                              unsigned strip_tiles) {
  extern __shared__ uint4 memory[];
  const unsigned warps = blockDim.x / kWarpLanes, warp = threadIdx.x / kWarpLanes;
  Desk& desk = reinterpret_cast<Desk*>(memory)[warp];
  for (unsigned i = blockIdx.x * warps + warp; i < count * strips; i += gridDim.x * warps) {
    WeightPiece& piece = pieces[i / strips];
    __syncwarp();
    if (own_lane() < sizeof(WeightPiece) / sizeof(uint4))
      reinterpret_cast<uint4*>(&desk.task)[own_lane()] =
          reinterpret_cast<const uint4*>(&piece)[own_lane()];
    __syncwarp();
    Strip strip{desk.task, tallies[i / strips], i % strips * strip_tiles, strip_tiles};
    if (strip.tiles == 0) continue;
    if constexpr (kPacks)
      pack_strip(strip, desk.coding, piece);
    else
      unpack_strip(strip, desk.coding, piece);
  }
}

template <bool kPacks>
void launch_batch(StreamView stream, const WeightBatch& batch) {
  const auto count = static_cast<unsigned>(batch.count);
  const auto tiles = static_cast<unsigned>(WeightPiece::tiles_of(batch.longest));
  if (count * tiles == 0) return;
  const unsigned most_warps = (batch.is_slow ? kSlowBlocks : kFastBlocks) * kWarps;
  const unsigned strip_tiles =
      std::clamp(std::bit_floor(count * tiles / most_warps), kLeastStripTiles, kMostStripTiles);
  const unsigned strips = (tiles + strip_tiles - 1) / strip_tiles;
  const unsigned all_warps = std::min(count * strips, most_warps);
  const unsigned warps = std::min(all_warps, kWarps), blocks = (all_warps + warps - 1) / warps;
  changes_kernel<kPacks><<<blocks, warps * kWarpLanes, warps * sizeof(Desk), stream.get()>>>(
      batch.pieces, batch.tallies, count, strips, strip_tiles);
  check_launch("changes_kernel");
}

}  // namespace

void pack_changes(StreamView stream, const WeightBatch& batch) {
  launch_batch<true>(stream, batch);
}

void unpack_changes(StreamView stream, const WeightBatch& batch) {
  launch_batch<false>(stream, batch);
}

void load_change_kernels() {
  load_module(reinterpret_cast<const void*>(&changes_kernel<true>));
  load_kernel(&changes_kernel<true>, kWarps * sizeof(Desk));
  load_kernel(&changes_kernel<false>, kWarps * sizeof(Desk));
}

}  // namespace tersum::gpu
