// How much GPU memory slices work in. An exchange takes it at its setup.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "src/exchange/sizes/device_sizes.hpp"

namespace tersum::runtime {

/// What one slice needs on this rank, in bytes.
struct SliceMemory {
  std::size_t scratch = 0;  ///< while the engine fills its stream
  std::size_t held = 0;     ///< while it waits for other ranks
  std::size_t charge = 0;   ///< what it counts against the credit
  std::uint32_t slice = 0;  ///< its index, which chooses its stream
};

/// What the slices of one or more exchanges need, in bytes.
struct MemoryDemand {
  /// Returns the demand of an exchange with these slices and this credit.
  static MemoryDemand of(std::vector<SliceMemory> slices, std::size_t credit_bytes);

  /// Adds another exchange, which shares the credit.
  void add(const MemoryDemand& other) noexcept;
  /// Returns what the slices that one credit lets be in flight hold together.
  std::size_t held_in_flight() const noexcept;

  std::array<std::size_t, kSliceStreams> scratch{};  ///< the most of a slice of each stream
  std::size_t largest_held = 0;                      ///< by one slice
  std::size_t held = 0, charge = 0;  ///< of the slices that fill each exchange's credit
  std::size_t most_charge = 0;       ///< that can be in flight: the credit, and one more slice
};

}  // namespace tersum::runtime
