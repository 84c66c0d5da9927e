// The way of an exchange's slices between hosts with several GPUs each: in three steps.
#pragma once

#include <memory>
#include <vector>

#include "src/device/calls/three_steps.hpp"
#include "src/device/gradients/host_peers.hpp"

namespace tersum::runtime {

/// ThreeSteps with messages as the second. A share is whole blocks of the compressor, or whole
/// gradients where these are not cut. It is compressed as if hosts were ranks, with residuals of
/// what a host has not sent.
///
/// Results are those of an exchange between as many ranks as there are hosts, whose gradients are
/// the hosts' sums or averages in fp32, taken in rank order; random draws that ranks make for
/// themselves are those of the owners.
/// Sums of 16-bit floats that are not compressed are fp32 until the owner of a share rounds them.
///
/// Kernels inside a host are launched in turns (LaunchOrder), two for each slice.
class ThreeStepExchange {
 public:
  /// Null on all ranks where ThreeSteps::open() says no. For the device that is current now.
  static std::unique_ptr<ThreeStepExchange> open(Session& session,
                                                 const std::shared_ptr<Group>& group);
  ~ThreeStepExchange();

  static bool suits(const SliceJob& job) noexcept {
    return job.may_sum_locally() && ThreeSteps::suits(job.dtype, job.op);
  }

  /// Of the middle step, as message_bytes().
  std::size_t bytes_of_messages(const SliceJob& job) const;

  /// Combines the slice over all ranks, into its results. [engine]
  Task<> exchange(ExchangeDevice& device, Operation& op, const SliceJob& job);

  /// Ends all that runs and waits inside the host, now and later. [engine]
  void abort() noexcept { peers_.abort(); }
  bool aborted() const noexcept { return peers_.aborted(); }

  /// Collective, as open(): new groups in place of those that some rank has aborted. Nothing runs
  /// in them here any more.
  void renew() { peers_.connect(false); }

 private:
  /// A slice, cut.
  struct Cut {
    std::vector<ThreeSteps::Share> shares;
    std::vector<Piece> own_pieces;
    ThreeSteps::Share own;
  };

  ThreeStepExchange(Session& session, ThreeSteps steps);

  Cut cut(const SliceJob& job) const;
  ThreeSteps::Meeting meeting() const noexcept;
  static std::byte* sums_of(DeviceSlice& slice);
  static std::byte* results_of(DeviceSlice& slice);
  static SliceJob job_of(const Cut& cut, const SliceJob& job);
  static SliceJob job_of(const Cut& cut, DeviceSlice& slice);
  void reduce(DeviceSlice& slice, const Cut& cut);
  void gather(DeviceSlice& slice, const Cut& cut);
  using Step = void (ThreeStepExchange::*)(DeviceSlice&, const Cut&);
  Task<> in_turn(std::uint64_t turn, Step step, DeviceSlice& slice, const Cut& cut);

  Session& session_;
  const ThreeSteps steps_;
  const int device_;
  HostPeers peers_;
};

}  // namespace tersum::runtime
