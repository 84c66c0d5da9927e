// PyTorch's collectives on Tersum: a back end of torch.distributed.
#pragma once

#include <tersum/tersum.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>

#include <atomic>
#include <chrono>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "_membership/join.hpp"
#include "device.hpp"
#include "flight_recorder.hpp"

namespace tersum::torch {

class HeldMessages;

/// One process group, with a communicator of its own. Tensors may have any dtype and strides. What
/// is not contiguous goes through a copy.
class Backend final : public HookedBackend {
 public:
  using StorePtr = c10::intrusive_ptr<c10d::Store>;
  /// The settings with which a rank joins the others after shrink(): of store, rank, size, timeout,
  /// and the group's name unless it is the default group.
  using MeetSurvivors = std::function<Settings(const StorePtr&, int, int, std::chrono::milliseconds,
                                               const std::string&)>;
  /// Once, before the first group.
  static void meet_survivors_with(MeetSurvivors function);

  /// Collective over the members. `ranks` are theirs in the default group; the default group has
  /// none. Groups are made of the default group's communicator. If that is of another back end,
  /// the members `meet`, and join with its settings. `timeout` is that of all operations.
  /// `store` is for shrink(), and may be null.
  Backend(const std::function<Settings()>& meet, int rank, int size,
          std::chrono::milliseconds timeout, const std::vector<int>& ranks,
          const std::string& name, StorePtr store = {});
  /// A default group that has no members until reconfigure(), whose jobs all get `settings`.
  static c10::intrusive_ptr<Backend> reconfigurable(Settings settings, int rank, int size,
                                                    std::chrono::milliseconds timeout,
                                                    const std::string& name, StorePtr store);
  /// A job of its own, which has nothing to do with the default group. Collective.
  static c10::intrusive_ptr<Backend> standalone(const Settings& settings, int rank, int size,
                                                std::chrono::milliseconds timeout,
                                                const std::string& name);
  ~Backend() override;

  const std::string getBackendName() const override { return "tersum"; }
  c10::intrusive_ptr<Options> getBackendOptions() override { return options_; }
  /// True once the process uses a GPU, where the messages of a batch must start together. Other
  /// programs get a Work for each message from batch_isend_irecv(), as with Gloo.
  bool supportsCoalescing() const override;
  void startCoalescing() override;
  /// One Work for all calls since startCoalescing().
  c10::intrusive_ptr<c10d::Work> endCoalescing() override;
  bool supportsSplitting() const override { return true; }
  /// A group of `ranks` of this one; null if this rank is not among them.
  c10::intrusive_ptr<c10d::Backend> split(const c10::intrusive_ptr<c10d::Store>& store,
                                          const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& options) override;
  bool supportsShrinking() const override { return true; }
  /// The other ranks join a new job, so this one may have failed. Only they call it.
  c10::intrusive_ptr<c10d::Backend> shrink(const std::vector<std::int64_t>& excluded, int flags,
                                           const c10::intrusive_ptr<Options>& options) override;
#ifdef C10D_BACKEND_HAS_RECONFIGURE
  bool supportsReconfigure() const override { return reconfiguration_.has_value(); }
  c10d::ReconfigureHandle get_reconfigure_handle() const override;
  /// Blocks. If it throws, the group is as it was.
  c10::intrusive_ptr<c10d::Work> reconfigure(const c10d::ReconfigureOptions& options) override;
#endif
  /// Grows with each reconfigure() and shrink(). What was made of the group before has the old
  /// members.
  std::uint64_t epoch() const noexcept { return epoch_; }
  /// The program goes on after a failed call, so waits for GPU calls block the host, and throw.
  bool survives_failures() const noexcept { return survives_failures_; }
  void setTimeout(std::chrono::milliseconds timeout) override;
  void setSequenceNumberForGroup() override {}
  std::uint64_t getSequenceNumberForGroup() override { return sequence_; }
  void abort() override;
  void shutdown() override;
  c10d::ErrorType getError() override;
  /// Null after shutdown(), and before the first reconfigure().
  tersum_comm_t* communicator() const noexcept { return communicator_; }
  /// The same, but throws in place of null.
  tersum_comm_t* connected() const;
  std::uint64_t next_sequence() noexcept { return ++sequence_; }
  Streams& streams() noexcept { return streams_; }
  /// The members in the default group.
  const std::vector<int>& ranks() const noexcept { return ranks_; }
  /// Called with each operation that starts.
  void started(const c10::intrusive_ptr<c10d::Work>& work) {
    if (batch_) batch_->push_back(work);
  }

  using Ptr = c10::intrusive_ptr<c10d::Work>;
  using Tensors = std::vector<at::Tensor>;
  Ptr broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override;
  Ptr allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override;
  Ptr allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) override;
  Ptr allreduce_coalesced(Tensors& tensors,
                          const c10d::AllreduceCoalescedOptions& options) override;
  Ptr reduce(Tensors& tensors, const c10d::ReduceOptions& options) override;
  Ptr allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                const c10d::AllgatherOptions& options) override;
  Ptr _allgather_base(at::Tensor& output, at::Tensor& input,
                      const c10d::AllgatherOptions& options) override;
  Ptr allgather_coalesced(std::vector<Tensors>& outputs, Tensors& inputs,
                          const c10d::AllgatherOptions& options) override;
  Ptr allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                      const c10d::AllgatherOptions& options) override;
  Ptr gather(std::vector<Tensors>& outputs, Tensors& inputs,
             const c10d::GatherOptions& options) override;
  Ptr scatter(Tensors& outputs, std::vector<Tensors>& inputs,
              const c10d::ScatterOptions& options) override;
  Ptr reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                     const c10d::ReduceScatterOptions& options) override;
  Ptr _reduce_scatter_base(at::Tensor& output, at::Tensor& input,
                           const c10d::ReduceScatterOptions& options) override;
  Ptr reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                      const c10d::ReduceScatterOptions& options) override;
  Ptr alltoall_base(at::Tensor& output, at::Tensor& input, std::vector<std::int64_t>& output_splits,
                    std::vector<std::int64_t>& input_splits,
                    const c10d::AllToAllOptions& options) override;
  Ptr alltoall(Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& options) override;
  Ptr send(Tensors& tensors, int peer, int tag) override;
  Ptr recv(Tensors& tensors, int peer, int tag) override;
  Ptr recvAnysource(Tensors& tensors, int tag) override;
  Ptr barrier(const c10d::BarrierOptions& options) override;
  void monitoredBarrier(const c10d::BarrierOptions& options, bool all_ranks) override;

 private:
  Backend(tersum_comm_t* communicator, int rank, int size, std::chrono::milliseconds timeout,
          std::vector<int> ranks, std::string name, StorePtr store);
  static c10::intrusive_ptr<Backend> make(tersum_comm_t* communicator, int rank, int size,
                                          std::chrono::milliseconds timeout, std::vector<int> ranks,
                                          std::string name, StorePtr store);
  Reconfiguration& reconfiguration() const;
  /// Keeps a message on a GPU until the end of the batch. Null if it is to start now.
  Ptr hold_for_batch(const at::Tensor& tensor, int peer, int tag, bool sending);
  Ptr all_reduce(c10d::OpType type, const Tensors& tensors, const c10d::ReduceOp& op,
                 std::chrono::milliseconds timeout);
  Ptr all_gather(c10d::OpType type, const std::vector<Tensors>& outputs, const Tensors& inputs,
                 const c10d::AllgatherOptions& options);
  Ptr reduce_scatter(c10d::OpType type, const Tensors& outputs, const Tensors& inputs,
                     const c10d::ReduceScatterOptions& options);
  void require_each_rank(const char* call, const char* what, const Tensors& list) const;

  c10::intrusive_ptr<Options> options_;
  tersum_comm_t* communicator_ = nullptr;
  std::vector<int> ranks_;  // in the world
  const std::string name_;
  const StorePtr store_;
  mutable std::optional<Reconfiguration> reconfiguration_;  // PyTorch asks a const one for handles
  std::atomic<std::uint64_t> epoch_{0};
  std::mutex mutex_;  // a watchdog may abort() or getError() while communicator_ is replaced
  bool was_aborted_ = false, is_shut_down_ = false;
  bool survives_failures_ = false, leaves_in_background_ = false;
  Streams streams_;
  std::atomic<std::uint64_t> sequence_{0};
  std::optional<std::vector<Ptr>> batch_;  // between startCoalescing() and endCoalescing()
  std::shared_ptr<HeldMessages> held_;     // of that batch
};

}  // namespace tersum::torch
