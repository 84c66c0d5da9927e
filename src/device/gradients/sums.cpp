// What compressed sums need of the device beside what gradient exchanges do.
#include "cuda/compressors/gather.hpp"
#include "src/device/gradients/exchange_device.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {

void ExchangeDevice::adopt(SliceJob& job) {
  const gpu::DeviceGuard guard(device_);
  add_coder(*job.reducer);
  job.device = this;
  job.dense = job.on_host = !add_coder(*job.compressor);
}

void ExchangeDevice::reserve(std::span<const std::shared_ptr<const SliceJob>> jobs,
                             std::size_t credit_bytes, bool is_scaled) {
  const gpu::DeviceGuard guard(device_);
  make_room_for_messages(jobs, credit_bytes);
  std::vector<SliceMemory> slices;
  for (const auto& job : jobs) {
    SliceMemory& memory = slices.emplace_back(memory_of(*job));
    if (is_scaled) memory.held += gpu::BufferPool::lease_bytes(job->count() * sizeof(float));
  }
  SharedDevice::ScratchPools pools =
      shared_->reserve_device(this, MemoryDemand::of(std::move(slices), credit_bytes));
  session_.run_on_engine([&] { shared_->swap_scratch(pools); });
}

Task<> ExchangeDevice::exchange_scaled(Operation& op, const SliceJob& job, const ScaledEnds& ends) {
  const std::size_t count = job.count();
  gpu::StreamView stream;
  gpu::BufferLease values;
  {
    const gpu::DeviceGuard guard(device_);
    stream = shared_->stream(job.slice);
    values = acquire(shared_->held(), count * sizeof(float), stream);
    gpu::gather(stream, {&ends.input, 1}, ends.dtype, ends.divisor_before, values.data(),
                DType::Float32, count);
  }
  const std::span room(values.data(), count * sizeof(float));
  SliceJob packed = packed_job(job, DType::Float32, room, room);
  packed.device = this;
  packed.on_host = job.on_host;
  Task<std::optional<bool>> exchange = exchange_slice(op, packed);
  co_await exchange;
  if (ends.output == nullptr) co_return;
  {
    const gpu::DeviceGuard guard(device_);
    const void* const sums = values.data();
    gpu::gather(stream, {&sums, 1}, DType::Float32, ends.divisor_after, ends.output, ends.dtype,
                count);
  }
  StreamEvent stored(engine_, device_, stream);
  co_await stored.in(op);
}

}  // namespace tersum::runtime
