// Twins of the methods with rounds. They yield rounds as the CPU's do, and send the same bytes.
#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "cuda/twins/recipe.hpp"
#include "tersum/rounds.hpp"

namespace tersum::gpu::twins {

/// Bytes of device memory, and of page-locked host memory; multiples of 16.
struct RoomSize {
  std::size_t device = 0, host = 0;
};

/// A Contribution whose `input` and `sum` are on the device; they may be the same memory. Its `state`
/// is what make_host_state() gave.
struct DeviceContribution : Contribution {
  tersum::Stream stream;
  Arrays arrays;
  std::span<std::byte> device_room, host_room;  ///< of RoundsTwin::room(), aligned to 16
  const std::byte* constants = nullptr;         ///< RoundsTwin::constants() on the device
};

class RoundsTwin {
 public:
  virtual ~RoundsTwin() = default;
  /// Null if the compressor has no such twin. It must outlive the twin.
  static std::unique_ptr<RoundsTwin> make(const Compressor& compressor);

  /// Arrays of a gradient's size that it keeps on the device.
  virtual std::size_t arrays() const { return 0; }
  /// True if that is the residual of "+ef=int8".
  virtual bool has_small_residual() const { return false; }
  /// What else it remembers, or null. The CPU's state saves that after the arrays.
  virtual std::unique_ptr<CompressorState> make_host_state(
      std::span<const std::size_t> /*shape*/) const {
    return nullptr;
  }
  /// Tables that are copied to the device once.
  virtual std::span<const std::byte> constants() const { return {}; }
  virtual RoomSize room(std::span<const std::size_t> shape, int ranks) const = 0;
  /// Writes the sum and all next arrays. A round begins when the stream has done what is in it.
  virtual Rounds exchange(DeviceContribution part) const = 0;
};

/// The twin of a sparse method with rounds, without "+ef"; null for other methods.
std::unique_ptr<RoundsTwin> make_sparse_rounds(const Recipe& recipe);

}  // namespace tersum::gpu::twins
