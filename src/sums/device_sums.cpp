// Compressed sums of GPU memory. The engine launches their kernels while they run. A stream that
// waited for that could deadlock with a thread that blocks inside CUDA (docs/design/gpu.md), so the
// caller waits instead, unless the call is detached.
#include <algorithm>
#include <bit>
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <tuple>

#include "src/exchange/sizes/device_sizes.hpp"
#include "src/sums/compressed_sum.hpp"

namespace tersum::runtime {
namespace {

class DeviceSums final : public DeviceCalls {
 public:
  DeviceSums(Session& session, std::shared_ptr<Group> group)
      : session_(session),
        engine_(&session.engine()),
        group_(std::move(group)),
        device_(open_device_gradients(session, group_)) {
    const HostLayout hosts(session.hosts_of(*group_), group_->rank());
    const Config& config = session.config();
    const SliceSizes sizes = device_slice_sizes({0, config.device_credit_bytes}, false);
    device_->connect(hosts, {.host_sums = hosts.is_nested(), .credit_bytes = sizes.credit_bytes});
  }

  std::shared_ptr<WorkState> start(const CollectiveCall& given) override;
  void abort() noexcept override {}  // None of its kernels waits.
  bool drain() noexcept override;
  void close() noexcept override {
    const std::lock_guard lock(state_);
    engine_ = nullptr;
  }

 private:
  void reserve(CollectiveCall call);

  Session& session_;
  Engine* engine_;  // null once it is gone
  const std::shared_ptr<Group> group_;
  std::map<std::uint64_t, std::shared_ptr<const Compressor>> compressors_;  // by digest
  const std::unique_ptr<DeviceGradients> device_;  // It knows them by their addresses.
  const std::shared_ptr<SumQueue> queue_ = std::make_shared<SumQueue>();
  std::set<std::tuple<std::uint64_t, CallKind, DType, bool, std::size_t>> reserved_;

  std::mutex order_;  // of compressors_ and reserved_
  std::mutex state_;  // of engine_ and pending_
  std::condition_variable over_;
  std::size_t pending_ = 0;
};

/// Takes the memory for calls of this kind up to the next power of two, so that it stays flat over
/// any number of lengths.
void DeviceSums::reserve(CollectiveCall call) {
  call.count = std::bit_ceil(call.count);
  const bool is_scaled = call.pre_scale != 1 || call.post_scale != 1;
  const std::tuple kind(call.coding.digest, call.kind, call.dtype, is_scaled, call.count);
  if (reserved_.contains(kind)) return;
  Engine::require_may_block("a compressed sum of a new size on device memory");
  SumPlan plan(session_, *group_, call);
  device_->adopt(plan.pattern);
  std::vector<std::shared_ptr<const SliceJob>> jobs;
  for (std::uint32_t slice = 0; slice < plan.slices.size(); ++slice)
    jobs.push_back(std::make_shared<SliceJob>(plan.job(slice, nullptr, nullptr)));
  device_->reserve(jobs, plan.credit_bytes, is_scaled);
  reserved_.insert(kind);
}

std::shared_ptr<WorkState> DeviceSums::start(const CollectiveCall& given) {
  if (!given.detached) Engine::require_may_block("a compressed sum on device memory");
  CollectiveCall call = given;
  std::unique_lock lock(order_);
  const auto [known, is_new] = compressors_.emplace(call.coding.digest, call.coding.compressor);
  call.coding.compressor = known->second;
  if (is_new && group_->rank() == 0 && !has_device_form(*known->second))
    session_.engine().logger().warn(
        call.coding.spec +
        " has no GPU kernels, so tensors are copied to host memory and compressed there");
  Status lack;  // The other ranks hear of it through the call.
  try {
    reserve(call);
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
    lack = error.status();
  }
  const auto sum = std::make_shared<CompressedSum>(session_, group_, call, queue_, device_.get());
  sum->wait_for_input();
  sum->on_end = [this](const Status& /*status*/) {
    const std::lock_guard ending(state_);
    if (--pending_ == 0) over_.notify_all();
  };
  device_->when_reached(call.stream, [sum, lack](const Status& status) {
    sum->on_ready(lack.is_ok() ? status : lack);
  });
  {
    const std::lock_guard starting(state_);
    ++pending_;
  }
  session_.engine().submit(make_command([sum] { sum->start(); }));
  lock.unlock();
  if (!call.detached) sum->work()->wait();
  return sum->work();
}

bool DeviceSums::drain() noexcept {
  std::unique_lock lock(state_);
  if (engine_ == nullptr || engine_->on_engine_thread()) return false;
  if (pending_ > 0)
    engine_->submit(
        make_command([engine = engine_, id = group_->id()] { engine->remove_group(id); }));
  over_.wait(lock, [this] { return pending_ == 0; });
  return true;
}

}  // namespace

std::shared_ptr<DeviceCalls> open_device_sums(CommunicatorState& communicator) {
  return std::make_shared<DeviceSums>(*communicator.session, communicator.group);
}

}  // namespace tersum::runtime
