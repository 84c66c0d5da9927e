// Each kernel makes one pass: a warp holds a tile in registers, and hashes it, compares or changes
// it, and writes it to all places that need it. A block reads its task from the batch. The last block
// of a piece writes the result there, and brings the piece's code to its message in whole rows. So a
// launch needs no copy before or after it, and no block waits for another one.
#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>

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
/// A warp takes a strip of consecutive tiles, and a block those of one word of a TileSet.
constexpr unsigned kStripTiles = TileSet::kWordTiles / kWarps;
constexpr unsigned kHashWords = sizeof(Hash) / 4;

/// A block's shared memory. The Coding of each warp follows it.
struct Board {
  WeightPiece task;
  PieceTally total;  ///< of the whole piece, in its last block
};
constexpr unsigned shared_bytes(unsigned warps) {
  return static_cast<unsigned>(sizeof(Board) + warps * sizeof(Coding));
}
static_assert(shared_bytes(kWarps) < 63 << 10, "A T4 gives a block no more than 64 KiB.");

/// A changed tile's entry in the message.
struct Entry {
  static_assert(compressors::changes::kPieceBytes / 4 <= 1u << 18, "An offset has 18 bits.");

  std::uint32_t bits;

  __device__ static Entry of(unsigned offset, unsigned words, bool is_wide) {
    return {offset | words << 18 | unsigned{is_wide} << 29};
  }
  __device__ unsigned offset() const { return bits & 0x3ffffu; }
  __device__ unsigned words() const { return bits >> 18 & 0x7ffu; }
  __device__ bool is_wide() const { return (bits >> 29 & 1) != 0; }
  __device__ bool has_stray_bits() const { return bits >> 30 != 0; }
};

/// Returns the length of a piece's code whose tiles take so many `words`.
__device__ unsigned code_bytes(const WeightPiece& task, unsigned words) {
  const auto tiles = static_cast<unsigned>(WeightPiece::tiles_of(task.bytes));
  return 4 * (words == 0 ? kHashWords : kHashWords + tiles + words);
}

/// A hash crosses PCIe in one access of 16 bytes.
__device__ Hash load_hash(const void* from) {
  const uint4 words = __ldcs(static_cast<const uint4*>(from));
  return {std::uint64_t{words.y} << 32 | words.x, std::uint64_t{words.w} << 32 | words.z};
}

__device__ void store_hash(void* to, std::uint64_t sum, std::uint64_t products) {
  __stcs(static_cast<uint4*>(to),
         uint4{static_cast<unsigned>(sum), static_cast<unsigned>(sum >> 32),
               static_cast<unsigned>(products), static_cast<unsigned>(products >> 32)});
}

__device__ void store_result(WeightPiece& result, const WeightPiece& task, unsigned message_bytes,
                             Verdict verdict) {
  static_assert(offsetof(WeightPiece, bytes) + sizeof(uint4) == offsetof(WeightPiece, tiles));
  __stcs(reinterpret_cast<uint4*>(&result.bytes),
         uint4{task.bytes, message_bytes, static_cast<unsigned>(task.search),
               static_cast<unsigned>(verdict)});
}

/// The tiles that a warp works on together. Lane t looks after the entry and the hash of tile t.
struct Strip {
  const WeightPiece& task;
  PieceTally& tally;
  unsigned first_tile;
  unsigned piece_tiles = (task.bytes + kTileBytes - 1) / kTileBytes;
  unsigned tiles = min(kStripTiles, piece_tiles - min(piece_tiles, first_tile));
  Hash hash{};  ///< of this lane's words

  /// Returns where its tile `t` begins in the piece.
  __device__ unsigned at(unsigned t) const { return (first_tile + t) * kTileBytes; }
  __device__ unsigned length(unsigned t) const { return min(task.bytes - at(t), kTileBytes); }
  __device__ std::uint32_t* code() const { return reinterpret_cast<std::uint32_t*>(task.code); }
  __device__ const std::uint32_t* message() const {
    return reinterpret_cast<const std::uint32_t*>(task.message);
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

  /// Adds the hash to the tally. All threads of the block call it. In the piece's last block it
  /// returns true, and moves the tally to `total`, with the piece's length added as on the wire.
  __device__ bool finish(PieceTally& total) const {
    const Hash all = sum_of_all_lanes(hash);
    if (own_lane() == 0) {
      atomicAdd(&tally.sum, static_cast<unsigned long long>(all.sum));
      atomicAdd(&tally.products, static_cast<unsigned long long>(all.products));
    }
    __threadfence();
    __syncthreads();
    const bool is_last =
        threadIdx.x == 0 && (atomicAdd(&tally.blocks, 1u) + 1) * TileSet::kWordTiles >= piece_tiles;
    if (is_last) {
      __threadfence();
      total.sum = atomicExch(&tally.sum, 0ull) + task.bytes;
      total.products = atomicExch(&tally.products, 0ull);
      total.words = atomicExch(&tally.words, 0u);
      total.faults = atomicExch(&tally.faults, 0u);
      atomicExch(&tally.blocks, 0u);
    }
    return __syncthreads_or(is_last) != 0;
  }
};

/// All loads of a lane are in flight at once, because those of a message may cross PCIe.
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

/// Appends the code of tile `t` to the piece's code, unless that has become as long as the piece.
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
    copy_words(strip.code() + offset, coded > 0 ? coding.code : coding.plain(), words);
  __syncwarp();
  return Entry::of(offset, words, changes.is_wide);
}

/// Keeps the hash of tile `t`, whose last one is `kept` in lane t. Returns whether they differ.
__device__ bool renew_hash(const Strip& strip, unsigned t, const Hash& own, const Hash& kept) {
  const Hash now = sum_of_all_lanes(own);
  const bool is_new = own_lane() == t && (strip.task.search != Search::Hashes ||
                                          now.sum != kept.sum || now.products != kept.products);
  if (is_new) store_hash(strip.task.hashes + strip.first_tile + t, now.sum, now.products);
  return __any_sync(kAllLanes, is_new) != 0;
}

__device__ void pack_strip(Strip& strip, Coding& coding) {
  const WeightPiece& task = strip.task;
  const Search search = task.search;
  Hash kept;
  if (search == Search::Hashes && own_lane() < strip.tiles)
    kept = load_hash(task.hashes + strip.first_tile + own_lane());
  Entry own{};
  for (unsigned t = 0; t < strip.tiles; ++t) {
    const unsigned at = strip.at(t), length = strip.length(t), tile = strip.first_tile + t;
    const bool compares = search == Search::Compare && task.tiles.has(tile);
    const Tile now = load_tile(task.input + at, length);
    Tile before{};
    if (compares) before = load_tile(task.before + at, length);
    strip.hand_out(t, now);
    if (search != Search::None || task.hashes != nullptr) {
      const Hash hash = strip.add_hash(t, now);
      if (task.hashes != nullptr && !renew_hash(strip, t, hash, kept)) continue;
    }
    if (search == Search::Compare && !(compares && differ(now, before))) continue;
    store_tile(task.share, at, length, now);
    if (search == Search::Hashes && own_lane() == 0)
      atomicOr(&strip.tally.tiles[tile / TileSet::kWordTiles], 1u << tile % TileSet::kWordTiles);
    if (search != Search::Compare) continue;
    const Entry entry = append(strip, t, subtract(now, before, coding), coding);
    if (own_lane() == t) own = entry;
  }
  if (search == Search::Compare && own_lane() < strip.tiles && 4 * strip.first_code() < task.bytes)
    strip.code()[strip.own_entry()] = own.bits;
}

/// The last block of a piece writes its message and its result.
__device__ void end_packing(const Board& board, PieceTally& tally, WeightPiece& result) {
  const WeightPiece& task = board.task;
  if (task.search == Search::Hashes && threadIdx.x < TileSet::kWords / 4) {
    unsigned* const words = tally.tiles + 4 * threadIdx.x;
    __stcs(reinterpret_cast<uint4*>(result.tiles.words) + threadIdx.x,
           uint4{atomicExch(words, 0u), atomicExch(words + 1, 0u), atomicExch(words + 2, 0u),
                 atomicExch(words + 3, 0u)});
  }
  const unsigned needed = code_bytes(task, board.total.words);
  const unsigned bytes = needed < task.bytes ? needed : 0;
  if (threadIdx.x == 0) {
    if (bytes > 0) store_hash(task.message, board.total.sum, board.total.products);
    store_result(result, task, bytes, Verdict::Unknown);
  }
  // Other blocks have written the code, so it must not come from this multiprocessor's cache.
  const auto* const from = reinterpret_cast<const uint4*>(task.code);
  auto* const to = reinterpret_cast<uint4*>(task.message);
  constexpr unsigned kEach = 4;
  const unsigned vectors = (bytes + kVectorBytes - 1) / kVectorBytes;
  for (unsigned first = threadIdx.x; first < vectors; first += kEach * blockDim.x) {
    uint4 some[kEach]{};
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i)
      if (const unsigned at = first + i * blockDim.x; at > 0 && at < vectors)
        some[i] = __ldcg(from + at);
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i)
      if (const unsigned at = first + i * blockDim.x; at > 0 && at < vectors)
        __stcs(to + at, some[i]);
  }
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

__device__ Verdict verdict_of(const WeightPiece& task, const PieceTally& total) {
  if (total.faults != 0 || code_bytes(task, total.words) != task.message_bytes)
    return Verdict::Malformed;
  const Hash sent = load_hash(task.message);
  return sent.sum == total.sum && sent.products == total.products ? Verdict::Right : Verdict::Wrong;
}

__device__ void unpack_strip(Strip& strip, Coding& coding) {
  const WeightPiece& task = strip.task;
  const bool is_whole = task.message_bytes == task.bytes;
  Entry own{};
  if (!is_whole && own_lane() < strip.tiles && 4 * strip.first_code() <= task.message_bytes)
    own.bits = strip.message()[strip.own_entry()];
  unsigned words = 0, faults = 0;
  for (unsigned t = 0; t < strip.tiles; ++t) {
    const unsigned at = strip.at(t), length = strip.length(t);
    Tile tile = load_tile(task.before + at, length);
    const Entry entry{__shfl_sync(kAllLanes, own.bits, static_cast<int>(t))};
    if (entry.bits != 0 && !apply(strip, t, entry, coding, tile)) ++faults;
    words += entry.words();
    if (is_whole || entry.bits != 0) store_tile(task.share, at, length, tile);
    strip.hand_out(t, tile);
    if (!is_whole) strip.add_hash(t, tile);
  }
  if (own_lane() == 0 && words != 0) atomicAdd(&strip.tally.words, words);
  if (own_lane() == 0 && faults != 0) atomicAdd(&strip.tally.faults, faults);
}

/// Each piece has so many `blocks`, of which the last ones may find no tiles.
template <bool kPacks>
__global__ __launch_bounds__(kThreads, 2) void changes_kernel(WeightPiece* pieces,
                                                              PieceTally* tallies,
                                                              unsigned blocks) {
  extern __shared__ uint4 memory[];
  Board& board = *reinterpret_cast<Board*>(memory);
  const WeightPiece& task = board.task;
  const unsigned warp = threadIdx.x / kWarpLanes, block = blockIdx.x % blocks;
  Coding& coding = reinterpret_cast<Coding*>(&board + 1)[warp];
  WeightPiece& piece = pieces[blockIdx.x / blocks];
  PieceTally& tally = tallies[blockIdx.x / blocks];

  constexpr unsigned kTaskVectors = offsetof(WeightPiece, tiles) / sizeof(uint4);
  if (threadIdx.x < kTaskVectors)
    reinterpret_cast<uint4*>(&board.task)[threadIdx.x] =
        reinterpret_cast<const uint4*>(&piece)[threadIdx.x];
  if (kPacks && threadIdx.x == kTaskVectors)
    board.task.tiles.words[block] = piece.tiles.words[block];
  __syncthreads();
  if (block * TileSet::kWordTiles * kTileBytes >= task.bytes) return;

  Strip strip{task, tally, block * TileSet::kWordTiles + warp * kStripTiles};
  if constexpr (kPacks) {
    pack_strip(strip, coding);
    if (task.search != Search::None && strip.finish(board.total)) end_packing(board, tally, piece);
  } else {
    unpack_strip(strip, coding);
    if (task.message_bytes != task.bytes && strip.finish(board.total) && threadIdx.x == 0)
      store_result(piece, task, task.message_bytes, verdict_of(task, board.total));
  }
}

template <bool kPacks>
void launch_batch(StreamView stream, const WeightBatch& batch) {
  const auto count = static_cast<unsigned>(batch.count);
  const auto tiles = static_cast<unsigned>(WeightPiece::tiles_of(batch.longest));
  if (count * tiles == 0) return;
  const unsigned strips = (tiles + kStripTiles - 1) / kStripTiles;
  const unsigned warps = std::min(strips, kWarps), blocks = (strips + kWarps - 1) / kWarps;
  const unsigned threads = warps * kWarpLanes, bytes = shared_bytes(warps);
  changes_kernel<kPacks>
      <<<count * blocks, threads, bytes, stream.get()>>>(batch.pieces, batch.tallies, blocks);
  check_launch("changes_kernel");
}

}  // namespace

void pack_changes(StreamView stream, const WeightBatch& batch) {
  launch_batch<true>(stream, batch);
}

void unpack_changes(StreamView stream, const WeightBatch& batch) {
  launch_batch<false>(stream, batch);
}

TileSet tiles_changed_by(std::span<const std::byte> code, std::size_t bytes) noexcept {
  TileSet changed;
  const std::size_t tiles = WeightPiece::tiles_of(bytes);
  if (code.size() < 4 * (kHashWords + tiles)) return changed;
  for (std::size_t tile = 0; tile < tiles; ++tile) {
    std::uint32_t entry = 0;
    std::memcpy(&entry, code.data() + 4 * (kHashWords + tile), sizeof(entry));
    if (entry != 0) changed.add(tile);
  }
  return changed;
}

void load_change_kernels() {
  load_module(reinterpret_cast<const void*>(&changes_kernel<true>));
  load_kernel(&changes_kernel<true>, shared_bytes(kWarps));
  load_kernel(&changes_kernel<false>, shared_bytes(kWarps));
}

}  // namespace tersum::gpu
