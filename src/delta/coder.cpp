#include "src/delta/coder.hpp"

#include <zstd.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <new>
#include <string>
#include <vector>

#include "tersum/error.hpp"

namespace tersum::delta {
namespace {

using compressors::changes::Hash;

/// A tile without a change costs one bit.
constexpr std::size_t kTileBytes = 2048;
constexpr ZSTD_cParameter kLiteralMode = ZSTD_c_experimentalParam5;  // literalCompressionMode
constexpr unsigned kZstdWithOtherParameters = 10600;
/// Where fewer words change than one in so many bytes, the mask is mostly runs of zeros.
constexpr std::size_t kSparseBytes = 128;

constexpr std::size_t tiles_of(std::size_t bytes) noexcept {
  return (bytes + kTileBytes - 1) / kTileBytes;
}

}  // namespace

/// What is known about a piece besides its masks and differences.
struct Summary {
  Hash hash;
  /// Bit t % 32 of word t / 32 says that tile t has changed.
  std::uint32_t tiles[tiles_of(kPieceBytes) / 32] = {};

  bool has(std::size_t tile) const noexcept { return (tiles[tile / 32] >> tile % 32 & 1) != 0; }
};

namespace {

/// Returns the bytes of the bits that say which tiles of a piece have changed.
std::size_t tile_bits_bytes(std::size_t bytes) noexcept {
  return (tiles_of(bytes) + 63) / 64 * sizeof(std::uint64_t);
}

/// Returns the 64-bit words of the masks of tiles [first, end) in a piece of `bytes`.
std::size_t mask_words(std::size_t first, std::size_t end, std::size_t bytes) noexcept {
  return blocks_of(std::min(bytes, end * kTileBytes) - first * kTileBytes);
}

std::size_t words_of_changed_tiles(const Summary& summary, std::size_t bytes) noexcept {
  std::size_t words = 0;
  for (std::size_t tile = 0; tile < tiles_of(bytes); ++tile)
    if (summary.has(tile)) words += mask_words(tile, tile + 1, bytes);
  return words;
}

void advance(Differences& next, std::size_t words, std::size_t count) noexcept {
  next = {next.mask + words, next.low + count, next.high + count};
}

template <class T>
T* allocated(T* context) {
  if (context == nullptr) throw std::bad_alloc();
  return context;
}

}  // namespace

/// The contexts of zstd, each made when it is first needed.
class Coder::Libraries {
 public:
  /// Writes a frame, which has tables of its own, and moves `out` behind it. False without room.
  /// Without `has_runs` of zeros all that counts is how often each byte comes: the search for
  /// repeats would take half of the time, and make the frame longer.
  bool pack(const void* row, std::size_t bytes, bool has_runs, std::span<std::byte>& out) {
    if (!packer_) {
      packer_.reset(allocated(ZSTD_createCCtx()));
      ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_compressionLevel, 1);
      ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_minMatch, 7);
      ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_hashLog, 6);
      // Else long strides turn Huffman's code off. Later releases may number this parameter anew.
      can_stride_ = ZSTD_versionNumber() < kZstdWithOtherParameters &&
                    ZSTD_isError(ZSTD_CCtx_setParameter(packer_.get(), kLiteralMode, 1)) == 0;
    }
    ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_targetLength, can_stride_ && !has_runs ? 4096 : 0);
    const std::size_t written = ZSTD_compress2(packer_.get(), out.data(), out.size(), row, bytes);
    if (ZSTD_isError(written) != 0) return false;
    out = out.subspan(written);
    return true;
  }

  std::size_t unpack(std::span<const std::byte> frames, std::span<std::byte> out) {
    if (!unpacker_) unpacker_.reset(allocated(ZSTD_createDCtx()));
    const std::size_t bytes =
        ZSTD_decompressDCtx(unpacker_.get(), out.data(), out.size(), frames.data(), frames.size());
    if (ZSTD_isError(bytes) != 0)
      throw Error(Code::Protocol, std::string("zstd says: ") + ZSTD_getErrorName(bytes));
    return bytes;
  }

 private:
  std::unique_ptr<ZSTD_CCtx, std::size_t (*)(ZSTD_CCtx*)> packer_{nullptr, ZSTD_freeCCtx};
  std::unique_ptr<ZSTD_DCtx, std::size_t (*)(ZSTD_DCtx*)> unpacker_{nullptr, ZSTD_freeDCtx};
  bool can_stride_ = false;
};

std::size_t Coder::room_for(std::size_t bytes) noexcept {
  return tile_bits_bytes(bytes) + blocks_of(bytes) * (sizeof(std::uint64_t) + kBlockBytes);
}

Coder& Coder::of_this_thread() {
  thread_local std::vector<std::byte> room(room_for(kPieceBytes));
  thread_local Coder coder(room);
  return coder;
}

Coder::Coder(std::span<std::byte> room) : room_(room), libraries_(std::make_unique<Libraries>()) {}
Coder::~Coder() = default;

/// The masks follow the bits of the tiles, and each row has room for all words.
Differences Coder::room_to_find(std::size_t bytes) const {
  auto* const mask = reinterpret_cast<std::uint64_t*>(room_.data() + tile_bits_bytes(bytes));
  auto* const low = reinterpret_cast<std::uint8_t*>(mask + blocks_of(bytes));
  return {mask, low, low + blocks_of(bytes) * kBlockBytes / 2};
}

/// room_to_find() holds the masks of the changed tiles, and `count` differences.
std::size_t Coder::pack(const Summary& summary, std::size_t bytes, std::size_t count,
                        std::byte* out) {
  const std::size_t words = words_of_changed_tiles(summary, bytes);
  const std::size_t masks = tile_bits_bytes(bytes) + words * sizeof(std::uint64_t);
  if (bytes <= sizeof(Hash)) return 0;
  const Hash sent{summary.hash.sum + bytes, summary.hash.products};
  std::memcpy(out, &sent, sizeof(sent));
  if (count == 0) return sizeof(sent);
  std::memcpy(room_.data(), summary.tiles, tile_bits_bytes(bytes));
  const Differences found = room_to_find(bytes);
  std::span<std::byte> rest(out + sizeof(sent), bytes - sizeof(sent) - 1);
  const bool is_sparse = count < words * kBlockBytes / kSparseBytes;
  const bool fits = libraries_->pack(room_.data(), masks, is_sparse, rest) &&
                    libraries_->pack(found.low, count, false, rest) &&
                    libraries_->pack(found.high, count, true, rest);
  return fits ? static_cast<std::size_t>(rest.data() - out) : 0;
}

Hash hash_in(std::span<const std::byte> code, std::size_t bytes) {
  if (code.size() < sizeof(Hash) || code.size() >= bytes)
    throw Error(Code::Protocol,
                std::to_string(code.size()) + " bytes are no changes of " + std::to_string(bytes));
  std::array<std::uint64_t, 2> sent{};
  std::memcpy(sent.data(), code.data(), sizeof(sent));
  return {sent[0] - bytes, sent[1]};
}

/// Checks the code, fills `summary`, and returns the changes of the tiles that it names.
Differences Coder::unpack(std::span<const std::byte> code, std::size_t bytes, Summary& summary) {
  summary = {.hash = hash_in(code, bytes)};
  const auto frames = code.subspan(sizeof(Hash));
  if (frames.empty()) return {};
  const std::size_t unpacked = libraries_->unpack(frames, room_.first(room_for(bytes)));
  if (unpacked < tile_bits_bytes(bytes)) throw Error(Code::Protocol, "the mask is cut off");
  std::memcpy(summary.tiles, room_.data(), tile_bits_bytes(bytes));
  const std::size_t words = words_of_changed_tiles(summary, bytes);
  const std::size_t masks = tile_bits_bytes(bytes) + words * sizeof(std::uint64_t);
  if (unpacked < masks) throw Error(Code::Protocol, "the mask is cut off");
  std::uint64_t* const mask = room_to_find(bytes).mask;
  const std::size_t count = count_differences(mask, words);
  if (unpacked != masks + 2 * count)
    throw Error(Code::Protocol, "the differences are not as many as the mask says");
  auto* const low = reinterpret_cast<std::uint8_t*>(mask + words);
  return {mask, low, low + count};
}

std::size_t Coder::encode(std::span<const std::byte> piece, std::byte* copy, std::byte* out) {
  const std::size_t bytes = piece.size();
  // Of the piece, not of the copy: so the receiver also finds what has damaged the sender's copy.
  Summary summary{.hash = hash_of(piece)};
  const Differences found = room_to_find(bytes);
  const std::size_t count = find_differences(piece, copy, found);
  std::uint64_t* kept = found.mask;
  for (std::size_t tile = 0; count > 0 && tile < tiles_of(bytes); ++tile) {
    const std::span mask(found.mask + blocks_of(tile * kTileBytes),
                         mask_words(tile, tile + 1, bytes));
    if (std::ranges::all_of(mask, [](std::uint64_t word) { return word == 0; })) continue;
    summary.tiles[tile / 32] |= 1u << tile % 32;
    std::memmove(kept, mask.data(), mask.size_bytes());
    kept += mask.size();
  }
  return pack(summary, bytes, count, out);
}

bool Coder::decode(std::span<const std::byte> code, std::byte* copy, std::span<std::byte> piece) {
  const std::size_t bytes = piece.size(), tiles = tiles_of(bytes);
  Summary summary;
  Differences next = unpack(code, bytes, summary);
  for (std::size_t first = 0, end = 0; first < tiles; first = end + 1) {  // runs of changed tiles
    for (end = first; end < tiles && summary.has(end);) ++end;
    if (end == first) continue;
    const std::size_t at = first * kTileBytes, words = mask_words(first, end, bytes);
    apply_differences(next, {copy + at, std::min(bytes, end * kTileBytes) - at});
    advance(next, words, count_differences(next.mask, words));
  }
  std::memcpy(piece.data(), copy, bytes);
  return hash_of(piece) == summary.hash;
}

}  // namespace tersum::delta
