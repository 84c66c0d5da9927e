// The two ways of collectives on device memory.
#pragma once

#include <cstdint>
#include <memory>

#include "src/collectives/device_collectives.hpp"

namespace tersum::runtime {

/// As open_device_collectives(), for ranks of one host: straight from the caller's thread into the
/// caller's stream, past the engine. Error Unsupported on every rank if their GPUs cannot map each
/// other's memory, or are too many. Messages go this way if all ranks want that.
std::shared_ptr<DeviceCollectives> open_peer_collectives(CommunicatorState& communicator,
                                                         bool wants_messages);

/// What a staged way is for. Messages do not wait for collectives, nor these for them. Compressed:
/// collectives with a compressor, where the others do not pass through pinned memory.
enum class StagedUse : std::uint8_t { Collectives, Messages, Compressed };

/// The same for any ranks, through pinned host memory: copied out in slices, exchanged by the engine
/// as tensors in host memory are, copied in; all three at once. Between hosts with equally many
/// ranks, more than one, all-reduces go in three steps (ThreeStepAllReduce). One for messages is opened by
/// this rank alone.
std::shared_ptr<DeviceCollectives> open_staged_collectives(CommunicatorState& communicator,
                                                           StagedUse use);

}  // namespace tersum::runtime
