// Which GPU form a compressor has: rounds, a DeviceCompressor, or else the passes of sparse methods.
#include "src/device/gradients/exchange_device.hpp"

namespace tersum::runtime {

bool has_device_form(const Compressor& compressor) {
  return gpu::DeviceCompressor::make(compressor) || gpu::twins::RoundsTwin::make(compressor) ||
         gpu::twins::SparseTwin::make(compressor);
}

std::size_t device_form_bytes(const Compressor& compressor, std::size_t count) {
  using State = gpu::DeviceCompressorState;
  if (const auto twin = gpu::twins::RoundsTwin::make(compressor))
    return State::bytes_for(twin->arrays(), count, form_of(*twin));
  if (const auto coder = gpu::DeviceCompressor::make(compressor)) return coder->state_bytes(count);
  const gpu::twins::Feedback feedback = gpu::twins::SparseTwin::make(compressor)->feedback();
  return State::bytes_for(feedback.arrays, count, State::form_for(feedback));
}

bool ExchangeDevice::add_coder(const Compressor& compressor) {
  const std::lock_guard lock(coders_mutex_);
  auto& coder = coders_[&compressor];
  auto& sparse = sparse_twins_[&compressor];
  if (!coder && !sparse) coder = gpu::DeviceCompressor::make(compressor);
  if (!coder && !sparse) sparse = gpu::twins::SparseTwin::make(compressor);
  return coder || sparse;
}

const gpu::twins::SparseTwin* ExchangeDevice::sparse_twin(const SliceJob& job) const {
  if (job.dense) return nullptr;
  const std::lock_guard lock(coders_mutex_);
  const auto found = sparse_twins_.find(job.compressor.get());
  return found != sparse_twins_.end() ? found->second.get() : nullptr;
}

bool ExchangeDevice::goes_to_peers(const SliceJob& job) const {
  if (!peers_ || !job.may_sum_locally() || job.has_rounds()) return false;
  if (has_panels(job, group_->size())) return false;  // Their kernels share out whole tiles.
  const auto unit = share_units_.find(job.compressor.get());
  const bool has_shares_of_cpu = unit != share_units_.end() && unit->second == 0;
  return !has_shares_of_cpu && sparse_twin(job) == nullptr;
}

}  // namespace tersum::runtime
