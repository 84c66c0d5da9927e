// The arguments of a call of a DeltaGather, and the rounds in which it goes through its pieces.
#pragma once

#include <algorithm>
#include <cstddef>
#include <ranges>
#include <string>

#include "compressors/wire/changes.hpp"

namespace tersum::delta {

/// The arguments, which have been checked.
struct Call {
  std::string key;
  const std::byte* input = nullptr;
  std::byte* output = nullptr;
  std::size_t bytes = 0;  ///< of each rank's part

  /// Returns the bytes of pieces [first, end) of a part.
  std::size_t bytes_of(std::size_t first, std::size_t end) const noexcept {
    using compressors::changes::kPieceBytes;
    return std::min(bytes, end * kPieceBytes) - first * kPieceBytes;
  }
  std::size_t length_of(std::size_t piece) const noexcept { return bytes_of(piece, piece + 1); }

  /// Returns where a piece of the part of `owner` belongs.
  std::byte* place_of(int owner, std::size_t piece) const noexcept {
    return output + static_cast<std::size_t>(owner) * bytes +
           piece * compressors::changes::kPieceBytes;
  }
};

/// Pieces [first, end) of every rank's part.
struct Round {
  /// So many rounds of a call are in flight at most.
  static constexpr std::size_t kSlots = 8;

  std::size_t first = 0, end = 0;
  std::size_t number = 0;  ///< in its call
  std::size_t slot = 0;    ///< tells it from the call's other rounds in flight

  std::size_t size() const noexcept { return end - first; }
  auto pieces() const noexcept { return std::views::iota(first, end); }
};

/// The rounds of a call.
struct Rounds {
  std::size_t pieces, pieces_in_round;  ///< of each part; neither is 0

  std::size_t count() const noexcept { return (pieces + pieces_in_round - 1) / pieces_in_round; }
  Round operator[](std::size_t number) const noexcept {
    const std::size_t first = number * pieces_in_round;
    return {first, std::min(pieces, first + pieces_in_round), number, number % Round::kSlots};
  }
};

}  // namespace tersum::delta
