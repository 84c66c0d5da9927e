// The ranks of one host as the slices of an exchange meet there: their links, and their turns.
#pragma once

#include <exception>
#include <memory>

#include "cuda/core/event.hpp"
#include "src/device/calls/peer_links.hpp"
#include "src/device/gradients/device_slice.hpp"
#include "src/device/gradients/launch_order.hpp"

namespace tersum::runtime {

/// Kernels between the ranks of a group, launched in turns. After a failure on any rank all of them
/// connect again.
class HostPeers {
 public:
  /// For the device that is current now.
  HostPeers(Session& session, std::shared_ptr<Group> group);

  /// Collective over the group, blocks: links for the kernels, and turns from the first one on.
  /// Nothing of this exchange runs any more. Errors of PeerCommunicator; it stays aborted then.
  void connect();

  /// Ends all that runs and waits, now and later, until it is connected again. [engine]
  void abort() noexcept;
  /// Any thread.
  bool aborted() const noexcept { return turns_.aborted(); }

  // Engine's thread. Links are there for who has a turn.
  LaunchOrder& turns() noexcept { return turns_; }
  gpu::PeerCommunicator& peers() noexcept { return links_->peers; }
  gpu::CompressedCommunicator& compressed() noexcept { return *links_->compressed; }

  /// Puts kernels on peer memory into `stream`, behind those of the turn before.
  template <class Kernels>
  void launch(gpu::StreamView stream, const Kernels& kernels) {
    follow_timeout();
    stream.wait(done_);
    std::exception_ptr error;
    try {
      kernels();
    } catch (...) {
      error = std::current_exception();
    }
    done_.record(stream);
    if (error) std::rethrow_exception(error);
  }

  /// Gives the turn on. Returns when all in the slice's stream is done; throws if kernels have
  /// failed.
  Task<> end_turn(DeviceSlice& slice);

 private:
  /// Gives later kernels the group's present timeout.
  void follow_timeout() noexcept;

  Session& session_;
  const std::shared_ptr<Group> group_;
  const int device_;
  gpu::Event done_;  // by the slice whose turn was last: kernels of all follow each other
  std::shared_ptr<PeerLinks> links_;  // engine's thread; null while it is being connected
  LaunchOrder turns_;
  bool ended_meanwhile_ = false;  // aborted while it was being connected
};

}  // namespace tersum::runtime
