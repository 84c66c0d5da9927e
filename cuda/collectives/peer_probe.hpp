// Patterns that show whether data really passes between two GPUs. CUDA may offer peer access where
// an IOMMU or a PCIe switch silently loses the data.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "cuda/core/buffer.hpp"

namespace tersum::gpu {

/// One way in which a GPU touches the memory of another one.
struct PeerWay {
  bool by_kernel;  ///< else by a copy engine
  bool writes;
  std::string_view verb;  ///< for messages
};

/// Reads come first: a write that goes astray could damage other memory.
inline constexpr std::array<PeerWay, 4> kPeerWays = {{{true, false, "reads by a kernel from"},
                                                      {false, false, "copies from"},
                                                      {true, true, "writes by a kernel to"},
                                                      {false, true, "copies to"}}};

/// One rank's memory for the proof, on the device that is current. It holds a pattern for each way,
/// and an inbox for each rank. Nothing that it launches waits for another rank.
class PeerProbe {
 public:
  static constexpr int kMostRanks = 64;

  /// `seeds`: a fresh random number of each rank. Blocks until the patterns are in place.
  /// Error OutOfMemory.
  PeerProbe(int rank, std::vector<std::uint64_t> seeds);

  Buffer memory() const noexcept { return memory_; }

  /// Moves the patterns of kPeerWays[way] between this rank and all others, whose memory() is
  /// mapped at `probes`. Returns false if that has not ended within `limit`.
  bool move(std::size_t way, std::span<std::byte* const> probes,
            std::chrono::milliseconds limit) const;

  /// Returns the first rank whose pattern has not arrived here. All ranks have ended move() before.
  std::optional<int> first_wrong(std::size_t way) const;

 private:
  std::size_t rank_;
  std::vector<std::uint64_t> seeds_;
  DeviceBuffer memory_;
};

}  // namespace tersum::gpu
