// A piece of a tensor in host memory as its changes against a copy.
//
// Wire: byte 0   the piece's Hash (compressors/wire/changes.hpp), with its length added
//       byte 16  nothing if it has not changed. Else three zstd frames. The first has a bit for each
//                tile of 2 KiB, in whole 64-bit words, and then the masks of the changed tiles. The others
//                have the low bytes and the high bytes of the Differences
// A code is always shorter than its piece. So the length tells it from a piece that travels whole.
#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "compressors/wire/changes.hpp"
#include "src/delta/differences.hpp"

namespace tersum::delta {

using compressors::changes::kPieceBytes;

struct Summary;

/// Returns the hash that the piece of `bytes` has, if `code` is its code. Error Protocol if the code
/// is too short or too long for that.
compressors::changes::Hash hash_in(std::span<const std::byte> code, std::size_t bytes);

/// Encodes and decodes pieces, in one thread at a time.
class Coder {
 public:
  /// Returns the bytes of the room that it needs for pieces of up to `bytes`.
  static std::size_t room_for(std::size_t bytes) noexcept;
  /// Returns the calling thread's coder, which has room for any piece.
  static Coder& of_this_thread();

  /// `room` is aligned to 8 bytes, and outlives it.
  explicit Coder(std::span<std::byte> room);
  ~Coder();

  /// Makes `copy` equal to `piece`, and writes the code of that change to the start of `out`. All
  /// three are equally long. Returns its length, or 0 if it would be no shorter than the piece.
  std::size_t encode(std::span<const std::byte> piece, std::byte* copy, std::byte* out);

  /// Applies `code` to `copy`, and writes the result to `piece`, in which the code may lie. False
  /// if that is not what the sender had: then the two copies were not equal. Error Protocol for
  /// bytes that are no code of such a piece.
  bool decode(std::span<const std::byte> code, std::byte* copy, std::span<std::byte> piece);

 private:
  class Libraries;

  Differences room_to_find(std::size_t bytes) const;
  std::size_t pack(const Summary& summary, std::size_t bytes, std::size_t count, std::byte* out);
  Differences unpack(std::span<const std::byte> code, std::size_t bytes, Summary& summary);

  std::span<std::byte> room_;
  std::unique_ptr<Libraries> libraries_;
};

}  // namespace tersum::delta
