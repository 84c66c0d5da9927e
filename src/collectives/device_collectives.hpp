// Collectives on device memory between the ranks of one host: straight from the caller's thread
// into the caller's stream, past the engine.
#pragma once

#include <memory>
#include <span>

#include "src/collectives/collective_call.hpp"
#include "src/engine/work_state.hpp"

namespace tersum {

class CommunicatorState;

namespace runtime {

/// One communicator's way for tensors in device memory. Any thread.
class DeviceCalls {
 public:
  virtual ~DeviceCalls() = default;

  /// Puts the call into its stream. The work is done when the stream has done it; that of a
  /// stream-ordered call or of one that is captured into a graph is done at once, and the call and
  /// the graph's replays are the caller's to wait for.
  virtual std::shared_ptr<WorkState> start(const CollectiveCall& call) = 0;

  /// The failure of a call that no Work tells of, or Ok.
  virtual Status status() { return Status::ok(); }

  /// Ends all kernels here, running and future: something has failed. Never blocks.
  virtual void abort() noexcept = 0;

  /// Blocks until the works of this group are done. False if it
  /// must be kept all the same until all ranks have said good-bye.
  virtual bool drain() noexcept = 0;

  /// The engine is gone; works that are left only report what has happened to them.
  virtual void close() noexcept = 0;
};

/// A way that takes messages as well.
class DeviceCollectives : public DeviceCalls {
 public:
  /// True if messages go this way, too; otherwise they have another one, from open_device_messages().
  virtual bool carries_messages() const noexcept = 0;

  /// True if calls with a compressor can go this way; otherwise see open_device_compressed().
  virtual bool compresses() const noexcept { return false; }

  /// Puts messages into their stream, which is the same for all. They are under way at once: none
  /// waits for another one, but for those before it from the same rank to the same rank.
  virtual std::shared_ptr<WorkState> send_receive(std::span<const CollectiveCall> messages) = 0;
};

/// What groups leave to those that come after them; null in builds without CUDA.
struct DevicePools;
std::shared_ptr<DevicePools> make_device_pools();

/// True if `data` is memory of a GPU. False in builds without CUDA and where there is no GPU.
bool is_device_memory(const void* data) noexcept;

/// The same for calls that cannot spare the time to ask the driver: an address that was in device
/// memory once is taken to be so still.
bool is_known_device_memory(const void* data) noexcept;

/// Collective: all ranks of the group call it at the same place in their order of calls. For the
/// calling thread's current device. `has_messages`: this rank has a way for messages already.
std::shared_ptr<DeviceCollectives> open_device_collectives(CommunicatorState& communicator,
                                                           bool has_messages);

/// A way for messages alone. Asks no other rank, so that a message can be a communicator's first call.
std::shared_ptr<DeviceCollectives> open_device_messages(CommunicatorState& communicator);

/// A way for collectives with a compressor, through host memory. Collective.
std::shared_ptr<DeviceCollectives> open_device_compressed(CommunicatorState& communicator);

/// A way for compressed sums, which the GPU encodes. Collective. It is in src/sums.
std::shared_ptr<DeviceCalls> open_device_sums(CommunicatorState& communicator);

}  // namespace runtime
}  // namespace tersum
