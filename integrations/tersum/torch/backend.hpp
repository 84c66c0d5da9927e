// PyTorch's collectives on Tersum: a back end of torch.distributed.
#pragma once

#include <tersum/tersum.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>

#include <atomic>
#include <chrono>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "device.hpp"
#include "flight_recorder.hpp"

namespace tersum::torch {

/// One process group, with a communicator of its own. Tensors may have any dtype and strides. What
/// is not contiguous goes through a copy.
class Backend final : public HookedBackend {
 public:
  /// TERSUM_* variables and their values, which replace those of the environment.
  using Settings = std::map<std::string, std::string>;
  /// tersum_ticket_create().
  static std::string make_ticket(const Settings& settings);

  /// Collective over the members. `ranks` are theirs in the default group; the default group has
  /// none. Groups are made of the default group's communicator. If that is of another back end,
  /// the members `meet`, and join with its settings. `timeout` is that of all operations.
  Backend(const std::function<Settings()>& meet, int rank, int size,
          std::chrono::milliseconds timeout, const std::vector<int>& ranks,
          const std::string& name);
  ~Backend() override;

  const std::string getBackendName() const override { return "tersum"; }
  c10::intrusive_ptr<Options> getBackendOptions() override { return options_; }
  /// False: batches of messages need no start and end. Those who call them get one Work for all.
  bool supportsCoalescing() const override { return false; }
  void startCoalescing() override { batch_.emplace(); }
  c10::intrusive_ptr<c10d::Work> endCoalescing() override;
  bool supportsSplitting() const override { return true; }
  /// A group of `ranks` of this one; null if this rank is not among them.
  c10::intrusive_ptr<c10d::Backend> split(const c10::intrusive_ptr<c10d::Store>& store,
                                          const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& options) override;
  void setTimeout(std::chrono::milliseconds timeout) override;
  void setSequenceNumberForGroup() override {}
  std::uint64_t getSequenceNumberForGroup() override { return sequence_; }
  void abort() override;
  void shutdown() override;
  c10d::ErrorType getError() override;
  /// Null after shutdown().
  tersum_comm_t* communicator() const noexcept { return communicator_; }
  std::uint64_t next_sequence() noexcept { return ++sequence_; }
  Streams& streams() noexcept { return streams_; }
  /// For this group's exchanges and sync rounds.
  const std::shared_ptr<FlightLog>& flight_log();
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
          std::vector<int> ranks, std::string name);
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
  std::shared_ptr<FlightLog> flight_log_;
  Streams streams_;
  std::atomic<std::uint64_t> sequence_{0};
  std::optional<std::vector<Ptr>> batch_;  // between startCoalescing() and endCoalescing()
};

}  // namespace tersum::torch
