// All-reduces and reduce-scatters with a compressor. A call is cut into slices, and each of them
// goes the way of a gradient exchange's slice. Nothing is kept for a length, and nothing is agreed
// on beforehand.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "src/collectives/collective_call.hpp"
#include "src/engine/engine.hpp"
#include "src/engine/external_event.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/exchange/host_layout.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {

/// Lets the slices of a group's sums begin in the order of their calls, as far as the credit goes.
/// That order is the same on all ranks, so the oldest slice always runs everywhere. [engine]
class SumQueue {
 public:
  struct Entry {
    std::size_t charge = 0, credit = 0;
    const bool* is_ready = nullptr;  ///< its call's input is there
    bool has_credit = false;
    ExternalEvent granted;
  };

  /// `entry` lives until give_back().
  void add(Entry& entry);
  void give_back(Entry& entry);
  /// Call it when an input has become ready.
  void pump();

 private:
  std::deque<Entry*> waiting_;
  std::size_t in_flight_ = 0;
  bool is_pumping_ = false;
};

/// How one call is cut. It is equal on all ranks.
struct SumPlan {
  struct Slice {
    int owner = SliceJob::kAll;
    std::size_t first = 0;   ///< element of the input
    std::size_t offset = 0;  ///< element of the owner's output
    std::size_t count = 0;
  };

  /// `call` has a compressor and elements.
  SumPlan(const Session& session, const Group& group, const CollectiveCall& call);

  /// The job of a slice. Its parts lie in `input` and `result`, which may be null. With scales the
  /// job is one of fp32 values.
  SliceJob job(std::uint32_t slice, const std::byte* input, std::byte* result) const;

  HostLayout hosts;
  SliceJob pattern;  ///< what all jobs have in common
  SliceContext context;
  bool is_scaled;
  std::size_t credit_bytes = 0;
  std::vector<Slice> slices;
};

/// One call, from its start to its end.
class CompressedSum : public std::enable_shared_from_this<CompressedSum> {
 public:
  /// `call` has a compressor and elements. Without an input, which only host memory may lack, this
  /// rank gives zeros and takes no result. `device` is null for host memory, and outlives the call.
  CompressedSum(const Session& session, std::shared_ptr<Group> group, CollectiveCall call,
                std::shared_ptr<SumQueue> queue, DeviceGradients* device = nullptr);

  const std::shared_ptr<WorkState>& work() const noexcept { return work_; }
  /// Before start(): the input is not there before on_ready().
  void wait_for_input() noexcept;
  /// If `status` is a failure, the call ends with it on all ranks. [engine]
  void on_ready(const Status& status);
  /// Starts the slices under the group's next number. [engine]
  void start();

  /// As those of an Operation.
  std::function<void(const Status&)> on_end;
  std::string trace_label;

 private:
  std::span<std::byte> output_of(const SumPlan::Slice& slice) const noexcept;
  std::size_t charge_of(const SumPlan::Slice& slice) const noexcept;
  Task<> run(Operation& op, std::uint32_t number);
  Task<> run_granted(Operation& op, std::uint32_t number);
  Task<> run_scaled(Operation& op, std::uint32_t number, const std::byte* input, std::byte* output);
  void end_part(const Status& status);

  Engine& engine_;
  const std::shared_ptr<Group> group_;
  CollectiveCall call_;
  const std::shared_ptr<SumQueue> queue_;
  SumPlan plan_;
  const std::shared_ptr<WorkState> work_ = std::make_shared<WorkState>();
  std::vector<SumQueue::Entry> entries_;  // by slice
  std::vector<std::byte> input_copy_;     // where input and output overlap, but not in place
  ScratchArena backups_;
  std::vector<std::pair<std::byte*, std::span<const std::byte>>> overwritten_;  // where, what
  std::size_t parts_to_end_;
  bool is_ready_ = true;
  Status failure_;
};

}  // namespace tersum::runtime
