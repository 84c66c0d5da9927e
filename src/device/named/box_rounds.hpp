// Named calls between the GPUs of one host.
#pragma once

#include <cstddef>
#include <vector>

#include "src/device/named/call_stream.hpp"
#include "src/named/named_device.hpp"

namespace tersum::runtime {

/// A buffer of each rank that all of them can read. Only its owner writes into one.
struct PeerBoxes {
  /// What a rank offers in one round. Behind that lies as much again for what it adds up.
  static constexpr std::size_t kRoundBytes = std::size_t{16} << 20;
  static constexpr std::size_t kBytes = 2 * kRoundBytes;

  std::vector<std::byte*> of_rank;
  unsigned own_blocks = kLocalCopyBlocks, peer_blocks = kLocalCopyBlocks;  ///< of a copy
};

/// Carries out the run in rounds. In each, a rank copies a part of its input into its box. When
/// the engines have told each other so, its kernels read the others' boxes. On return nobody reads
/// this rank's box any more.
Task<> run_through_boxes(Operation& op, const NamedRun& run, const CallStream& stream,
                         const PeerBoxes& boxes);

}  // namespace tersum::runtime
