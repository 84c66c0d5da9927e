// The sparse methods on a GPU: the CPU's own code, with SparsePasses.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "compressors/selection/sparse_coder.hpp"
#include "cuda/twins/rounds.hpp"

namespace tersum::gpu::twins {

/// A sparse method with payloads, and its feedback. Payloads are made and read on the host. The
/// coroutines yield whenever they need the stream to have done what is in it. What they are given
/// must last until it has done the rest, too.
class SparseTwin {
 public:
  /// Null if the compressor has no such twin. `compressor` outlives it.
  static std::unique_ptr<SparseTwin> make(const Compressor& compressor);
  SparseTwin(const compressors::SparseCoder& coder, const Feedback& feedback)
      : coder_(coder), feedback_(feedback) {}

  const compressors::SparseCoder& coder() const noexcept { return coder_; }
  const Feedback& feedback() const noexcept { return feedback_; }

  /// For either call below. Only encode() needs that of the device.
  RoomSize room(std::size_t count, int ranks) const;

  /// Encodes part.input, and writes the next arrays. `payload` has max_payload_bytes(), and shrinks.
  Rounds encode(DeviceContribution part, std::span<std::byte>& payload) const;

  /// part.sum becomes 0, and then gets all `terms` in their order.
  Rounds decode(DeviceContribution part, std::vector<compressors::Entries> terms,
                compressors::Destination::Mode mode) const;

 private:
  compressors::PassLimits limits_to_decode(std::size_t count, int ranks) const;

  const compressors::SparseCoder& coder_;
  Feedback feedback_;
};

}  // namespace tersum::gpu::twins
