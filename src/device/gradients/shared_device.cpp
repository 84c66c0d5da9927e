#include "src/device/gradients/shared_device.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <string>
#include <utility>

namespace tersum::runtime {

std::shared_ptr<SharedDevice> SharedDevice::of(const std::shared_ptr<Group>& group) {
  // Exchanges keep their group alive, so its address names it as long as the entry counts.
  using Key = std::pair<const Group*, int>;
  struct Registry {
    std::mutex mutex;
    std::map<Key, std::weak_ptr<SharedDevice>> all;
  };
  static auto* const registry = new Registry;  // exchanges may outlive static objects
  const Key key(group.get(), gpu::current_device());
  {
    const std::lock_guard lock(registry->mutex);
    std::erase_if(registry->all, [](const auto& entry) { return entry.second.expired(); });
    if (const auto found = registry->all.find(key); found != registry->all.end())
      if (auto shared = found->second.lock()) return shared;
  }
  auto made = std::make_shared<SharedDevice>();  // may block, so not under the lock
  const std::lock_guard lock(registry->mutex);
  registry->all[key] = made;
  return made;
}

SharedDevice::SharedDevice() : device_(gpu::current_device()) {
  statuses_.reserve(kMostUnderWay);
  for (auto& pool : scratch_) pool = std::make_unique<gpu::BufferPool>();
  states_changed();
}

SharedDevice::~SharedDevice() {
  try {
    synchronize();
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the device is lost, so nothing runs
  }
}

void SharedDevice::keep(PinnedLease messages) {
  const std::lock_guard lock(kept_mutex_);
  kept_.push_back(std::move(messages));
}

void SharedDevice::synchronize() {
  std::unique_lock lock(kept_mutex_);
  const std::vector<PinnedLease> kept = std::exchange(kept_, {});
  lock.unlock();
  const gpu::DeviceGuard guard(device_);
  for (const auto& stream : streams_) cudaStreamSynchronize(stream.get());
  cudaStreamSynchronize(states_stream_.get());
}

gpu::StreamView SharedDevice::stream(std::uint32_t slice) {
  const gpu::Stream& stream = streams_[slice % kSliceStreams];
  stream.wait(states_changed_);
  return stream.view();
}

void SharedDevice::states_changed() {
  states_changed_.record(states_stream_);
}

gpu::StreamView SharedDevice::follow(gpu::StreamView theirs) {
  const std::lock_guard lock(ready_mutex_);
  ready_.record(theirs);
  ready_stream_.wait(ready_);
  return ready_stream_;
}

void SharedDevice::reserve_pinned(const std::map<std::size_t, std::size_t>& counts) {
  const std::lock_guard lock(reserve_mutex_);
  std::vector<std::size_t> lacking;
  for (const auto& [bytes, count] : counts)
    lacking.insert(lacking.end(), count - std::min(count, reserved_[bytes]), bytes);
  if (!lacking.empty()) pinned_.reserve(lacking);
  for (const std::size_t bytes : lacking) ++reserved_[bytes];
}

SharedDevice::ScratchPools SharedDevice::reserve_device(const void* exchange,
                                                        const MemoryDemand& demand) {
  const std::lock_guard lock(reserve_mutex_);
  demands_[exchange] = demand;
  MemoryDemand all;
  for (const auto& [owner, one] : demands_) all.add(one);
  ScratchPools larger;
  try {
    held_.reserve(all.held_in_flight(), all.largest_held);
    for (std::size_t i = 0; i < kSliceStreams; ++i) {
      if (all.scratch[i] <= scratch_[i]->reserved_bytes()) continue;
      larger[i] = std::make_unique<gpu::BufferPool>();
      larger[i]->reserve(all.scratch[i], all.scratch[i]);
    }
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
    std::size_t bytes = all.held_in_flight();
    for (const std::size_t scratch : all.scratch) bytes += scratch;
    throw Error(Code::OutOfMemory,
                "the GPU has no room for the " + std::to_string(bytes) +
                    " bytes in which a gradient exchange works; smaller slices and a smaller "
                    "credit take less (TERSUM_DEVICE_SLICE_BYTES and TERSUM_DEVICE_CREDIT_BYTES, "
                    "or ExchangeOptions)");
  }
  return larger;
}

void SharedDevice::swap_scratch(ScratchPools& pools) noexcept {
  for (std::size_t i = 0; i < kSliceStreams; ++i)
    if (pools[i]) std::swap(scratch_[i], pools[i]);
}

void SharedDevice::withdraw(const void* exchange) noexcept {
  const std::lock_guard lock(reserve_mutex_);
  demands_.erase(exchange);
}

SharedDevice::StatusWord SharedDevice::take_status(gpu::StreamView stream) {
  StatusWord status;
  {
    const std::lock_guard lock(status_mutex_);
    if (!statuses_.empty()) {
      status = std::move(statuses_.back());
      statuses_.pop_back();
    } else if (const std::size_t at = statuses_made_++; at < kMostUnderWay) {
      status = std::make_unique<gpu::DecodeStatus>(status_words_.as<std::uint32_t>() + at,
                                                   status_copies_.as<std::uint32_t>() + at);
    }
  }
  if (!status) return std::make_unique<gpu::DecodeStatus>(stream);
  status->clear(stream);
  return status;
}

void SharedDevice::give_status(StatusWord status) noexcept {
  const std::lock_guard lock(status_mutex_);
  statuses_.push_back(std::move(status));
}

}  // namespace tersum::runtime
