// A piece of a tensor as its changes against a copy.
//
// Wire: byte 0   a hash of the piece: its GMAC (NIST SP 800-38D) under a key and a nonce of zeros
//       byte 16  nothing if it has not changed. Else zstd frames that hold, one after the other, the
//                mask, the low bytes and the high bytes of its Differences
// A code is always shorter than its piece. So the length tells it from a piece that travels whole.
#pragma once

#include <cstddef>
#include <memory>
#include <span>

namespace tersum::delta {

/// The longest piece.
inline constexpr std::size_t kPieceBytes = std::size_t{1} << 20;

/// Encodes and decodes pieces, in one thread at a time.
class Coder {
 public:
  /// Of the room that it needs for pieces of up to `bytes`.
  static std::size_t room_for(std::size_t bytes) noexcept;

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

  std::span<std::byte> room_;
  std::unique_ptr<Libraries> libraries_;
};

}  // namespace tersum::delta
