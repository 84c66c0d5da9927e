// How a slice's results reach the user's memory, so that a failure spoils nothing.
#include "src/base/config.hpp"
#include "src/collectives/flow.hpp"
#include "src/exchange/exchange_rounds.hpp"

namespace tersum {

using runtime::Operation;
using runtime::SliceJob;
using runtime::Task;

/// Results overwrite gradients in host memory. If a slice of a gradient fails, it gets its elements
/// back. The copy also brings them into the cache, where the exchange needs them next.
Task<> ExchangeRounds::back_up(Operation& op, const SliceJob& job) {
  op.set_stage(Stage::Granted, "copying");
  const std::size_t bytes = job.count() * element_bytes(job.dtype);
  const bool stays_here = job.dense && bytes < 2 * kLargestUsualSlice;  // this thread adds them
  auto copy = op.compute(stays_here ? 0 : bytes, [&] {
    for (const runtime::SlicePart& part : job.parts) {
      const std::span<std::byte> backup = memory_->backup(part);
      runtime::copy_to_backup(part.data, backup.data(), backup.size());
    }
  });
  co_await copy;
  for (const runtime::SlicePart& part : job.parts)
    gradients_[part.gradient].backed_up.push_back(part);
}

/// Gradients whose last slice this is: their results are whole. Unless they were written in place,
/// only now the user's memory on a GPU changes.
Task<> ExchangeRounds::deliver(Operation& op, std::uint32_t slice, const SliceJob& job) {
  runtime::Velocities& velocities = memory_->velocities();
  for (std::size_t gradient : planned(slice).gradients) {
    const std::size_t count = plan_->gradients[gradient].count;
    if (--gradients_[gradient].slices_to_deliver > 0 || count == 0) continue;
    if (gradients_[gradient].skipped) continue;
    void *const data = gradients_[gradient].data, *const staged = memory_->result(gradient);
    if (job.device == nullptr) {
      if (!velocities.has(gradient)) continue;
      auto subtract = op.compute(plan_->gradients[gradient].bytes(),
                                 [&] { velocities.subtract(gradient, data, {}); });
      co_await subtract;
    } else if (staged != nullptr || plan_->has_state) {
      op.set_stage(Stage::Decompressed, "copying");
      void* const result = staged != nullptr ? staged : data;
      if (velocities.has(gradient)) velocities.subtract(gradient, result, job.device->copy_stream());
      Task<bool> copy = job.device->copy(op, data, result, count, job.dtype, plan_->has_state);
      const bool finite = co_await copy;
      finite_ = finite_ && finite;
    }
  }
}

}  // namespace tersum
