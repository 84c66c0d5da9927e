// A device compressor's state as the exchange keeps it.
#pragma once

#include <cuda_runtime_api.h>

#include <algorithm>
#include <iterator>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "cuda/compressors/compressor_state.hpp"
#include "cuda/core/error.hpp"
#include "cuda/twins/feedback.hpp"
#include "src/device/gradients/shared_device.hpp"
#include "src/exchange/checkpoints/scalable_state.hpp"

namespace tersum::runtime {

class DeviceState final : public ScalableState {
 public:
  /// `state`: null if the device keeps nothing. `on_host`: what else a method remembers, or null.
  DeviceState(SharedDevice& device, std::unique_ptr<gpu::DeviceCompressorState> state,
              std::unique_ptr<CompressorState> on_host = nullptr)
      : device_(device), state_(std::move(state)), on_host_(std::move(on_host)) {
    if (state_) device_.states_changed();
  }

  gpu::DeviceCompressorState* state() noexcept { return state_.get(); }
  CompressorState* on_host() const noexcept { return on_host_.get(); }

  void commit() noexcept override {
    if (!state_) return;
    const gpu::DeviceGuard guard(device_.device());
    state_->commit(device_.states_stream());
    device_.states_changed();
    if (on_host_) on_host_->commit();
  }
  void rollback() noexcept override {
    if (state_) state_->rollback();
    if (on_host_) on_host_->rollback();
  }
  std::vector<std::byte> save() const override {
    if (!state_) return {};
    const gpu::DeviceGuard guard(device_.device());
    std::vector<std::byte> bytes = state_->save(device_.states_stream());
    if (on_host_) std::ranges::copy(on_host_->save(), std::back_inserter(bytes));
    return bytes;
  }
  void load(std::span<const std::byte> bytes) override {
    if (!state_) return;
    const gpu::DeviceGuard guard(device_.device());
    const std::size_t own = on_host_ ? std::min(bytes.size(), state_->saved_bytes()) : bytes.size();
    state_->load(bytes.first(own), device_.states_stream());
    if (on_host_) on_host_->load(bytes.subspan(own));
  }
  bool scale(float factor) override {
    if (!state_ || state_->arrays() == 0) return false;
    const gpu::DeviceGuard guard(device_.device());
    const gpu::StreamView stream = device_.states_stream();
    gpu::twins::scale_arrays(stream, state_->arrays_from(0), state_->count(), factor,
                             state_->form() == gpu::DeviceCompressorState::kSmall);
    if (state_->masked())
      gpu::check(cudaMemcpyAsync(state_->next_mask(), state_->current_mask(),
                                 state_->mask_words() * sizeof(std::uint32_t),
                                 cudaMemcpyDeviceToDevice, stream.get()),
                 "cudaMemcpyAsync");
    state_->mark_written(0, state_->count());
    state_->commit(stream);
    device_.states_changed();
    return true;
  }

 private:
  SharedDevice& device_;
  std::unique_ptr<gpu::DeviceCompressorState> state_;
  std::unique_ptr<CompressorState> on_host_;
};

}  // namespace tersum::runtime
