// The reduction between hosts that have several GPUs each.
#pragma once

#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "cuda/collectives/collectives.hpp"
#include "src/device/calls/set_up.hpp"

namespace tersum::runtime {

/// Each rank of a host owns a share of the elements:
///
/// 1. reduce() gives the owner its host's sum of the share, over peer memory.
/// 2. The owner exchanges it with its counterparts: those who own that share on the other hosts.
/// 3. gather() gives all shares to all ranks of the host.
///
/// So a host sends as many bytes as one rank alone would. Sums are taken in rank order inside a
/// host, then over the hosts in the order of their first ranks. All ranks get the same bits.
///
/// This class has the groups, and steps 1 and 3. ThreeStepAllReduce cuts the shares and stages step 2.
class ThreeSteps {
 public:
  /// Kernels are faster if shares begin at a multiple of so many elements.
  static constexpr std::size_t kAlignment = 16;

  /// Contiguous elements.
  struct Share {
    std::size_t begin = 0, count = 0;
    bool operator==(const Share&) const = default;
  };
  /// One for each rank of the host. They cover all elements once, or each is the whole.
  using Shares = std::span<const Share>;

  /// Makes the groups and calls `connect`, which maps the memory of the host's GPUs. Returns false
  /// on all ranks if that is not supported on some host. Also, without calling it, unless there are
  /// several hosts with equally many ranks, more than one. Collective over `group`, blocks.
  static bool open(const Session& session, const std::shared_ptr<Group>& group,
                   const std::function<void(ThreeSteps)>& connect);

  /// False for averages of integers, which each step would round.
  static bool suits(DType dtype, ReduceOp op) noexcept;

  const std::shared_ptr<Group>& host() const noexcept { return host_; }
  const std::shared_ptr<Group>& counterparts() const noexcept { return counterparts_; }
  /// The members of these two as ranks of the whole group, ascending.
  const std::vector<int>& host_ranks() const noexcept { return host_ranks_; }
  const std::vector<int>& counterpart_ranks() const noexcept { return counterpart_ranks_; }

  /// Step 1: `own` gets this rank's share of the host's `input`, reduced.
  static void reduce(gpu::PeerCommunicator& peers, Shares shares, const void* input, void* own,
                     DType dtype, ReduceOp op, gpu::StreamView stream, gpu::Scales scales = {});
  /// Step 3: `elements` has this rank's share in its place, and gets the others.
  static void gather(gpu::PeerCommunicator& peers, Shares shares, void* elements, DType dtype,
                     gpu::StreamView stream);

  /// Fails what is under way in the groups, and what comes. Engine's thread.
  void fail(Engine& engine, const Status& status) const;
  /// Takes the groups off the engine. Any thread.
  void close(Engine& engine) const;

 private:
  ThreeSteps() = default;

  std::vector<int> host_ranks_, counterpart_ranks_;
  std::shared_ptr<Group> host_, counterparts_;
};

}  // namespace tersum::runtime
