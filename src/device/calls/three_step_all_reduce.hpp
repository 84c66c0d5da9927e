// An all-reduce call between hosts that have several GPUs each.
#pragma once

#include <memory>

#include "cuda/collectives/collectives.hpp"
#include "cuda/core/event.hpp"
#include "src/device/calls/peer_links.hpp"
#include "src/device/calls/staged_call.hpp"
#include "src/device/calls/staging_room.hpp"
#include "src/device/calls/three_steps.hpp"

namespace tersum {

class Session;

namespace runtime {

/// ThreeSteps with a staged call as the second. The tensor is cut into slices, which overlap in all
/// steps. What fails between some ranks ends the whole group.
///
/// Sums of 16-bit floats are fp32 until the owner of a share between the hosts rounds them, once.
/// With g ranks on each host they take 2 g / 3 times fewer bytes between hosts than if every rank
/// sent its own: fp32 on one way and 16 bits on the other, of one tensor in place of g.
class ThreeStepAllReduce {
 public:
  /// Null on all ranks where ThreeSteps::open() says no. For the device that is current now.
  static std::unique_ptr<ThreeStepAllReduce> open(const Session& session,
                                                  const std::shared_ptr<Group>& group,
                                                  StagingRoom& room);

  /// True for all-reduces that lose nothing between the steps: all but averages of integers, and
  /// of 16-bit floats if slots are in device memory, where nobody adds fp32 to them.
  bool suits(const CollectiveCall& call) const noexcept;

  /// The call's middle step, cut into slices.
  std::unique_ptr<StagedCall> make_call(StagingOwner& owner, const CollectiveCall& call) const;

  /// Puts all steps into streams; what comes later in `stream` waits for them.
  void enqueue(StagingOwner& owner, const CollectiveCall& call, StagedCall& staged,
               gpu::StreamView stream);

  const ThreeSteps& steps() const noexcept { return steps_; }

  /// Ends the kernels inside the host, now and later. Any thread.
  void abort() noexcept { peers_.abort(); }
  Status status() const { return peers_.status(); }

 private:
  ThreeStepAllReduce(const Session& session, ThreeSteps steps, StagingRoom& room);

  std::size_t ranks() const noexcept { return steps_.host_ranks().size(); }
  /// So many of the call's first elements are cut into shares. Every rank takes all of the rest.
  std::size_t shared_count(const CollectiveCall& call) const noexcept;
  std::vector<ThreeSteps::Share> shares_of(const CollectiveCall& call,
                                           const StagedSlice& slice) const;
  void reduce(const CollectiveCall& call, const StagedSlice& slice, ThreeSteps::Shares shares,
              std::byte* sums);

  const ThreeSteps steps_;
  const std::chrono::milliseconds session_timeout_;
  StagingRoom& room_;
  const std::shared_ptr<PeerLinks> links_;
  gpu::PeerCommunicator& peers_;
  gpu::Stream stream_{gpu::StreamPriority::High};
  gpu::Event ready_, reduced_, ended_;
  gpu::Event taken_out_[2];             // of the room's sums
  std::vector<gpu::Event> brought_in_;  // of the slices that are under way
};

}  // namespace runtime
}  // namespace tersum
