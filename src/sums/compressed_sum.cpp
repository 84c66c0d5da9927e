#include "src/sums/compressed_sum.hpp"

#include <algorithm>
#include <functional>
#include <utility>

#include "compressors/kernels/convert.hpp"
#include "src/collectives/flow.hpp"

namespace tersum::runtime {

void SumQueue::add(Entry& entry) {
  waiting_.push_back(&entry);
  pump();
}

void SumQueue::give_back(Entry& entry) {
  if (!std::exchange(entry.has_credit, false)) return;
  in_flight_ -= entry.charge;
  pump();
}

void SumQueue::pump() {
  if (std::exchange(is_pumping_, true)) return;  // A slice that ends at once comes here again.
  while (!waiting_.empty() && *waiting_.front()->is_ready &&
         in_flight_ < waiting_.front()->credit) {
    Entry& next = *waiting_.front();
    waiting_.pop_front();
    in_flight_ += next.charge;
    next.has_credit = true;
    next.granted.happen();
  }
  is_pumping_ = false;
}

CompressedSum::CompressedSum(const Session& session, std::shared_ptr<Group> group,
                             CollectiveCall call, std::shared_ptr<SumQueue> queue,
                             DeviceGradients* device)
    : engine_(session.engine()),
      group_(std::move(group)),
      call_(std::move(call)),
      queue_(std::move(queue)),
      plan_(session, *group_, call_),
      entries_(plan_.slices.size()),
      backups_(engine_.scratch()),
      parts_to_end_(plan_.slices.size()) {
  if (call_.timeout.count() <= 0) call_.timeout = session.timeout_of(*group_);
  if (device != nullptr) device->adopt(plan_.pattern);
  if (device != nullptr || call_.input == nullptr) return;
  const std::size_t element = element_bytes(call_.dtype);
  const auto* const input = static_cast<const std::byte*>(call_.input);
  const std::byte* end = input;
  for (const SumPlan::Slice& slice : plan_.slices) end += slice.count * element;
  const auto is_in_the_way = [&](const SumPlan::Slice& slice) {
    const std::span<const std::byte> output = output_of(slice);
    return !output.empty() && output.data() != input + slice.first * element &&
           std::less()(output.data(), end) && std::less()(input, output.data() + output.size());
  };
  if (std::ranges::none_of(plan_.slices, is_in_the_way)) return;
  input_copy_.assign(input, end);
  call_.input = input_copy_.data();
}

void CompressedSum::wait_for_input() noexcept {
  is_ready_ = false;
  ++parts_to_end_;
}

void CompressedSum::on_ready(const Status& status) {
  if (failure_.is_ok()) failure_ = status;
  is_ready_ = true;
  queue_->pump();
  end_part(status);
}

void CompressedSum::start() {
  const Signature signature = signature_of(call_);
  const auto self = shared_from_this();
  std::vector<std::shared_ptr<Operation>> operations;
  operations.reserve(entries_.size());
  for (std::uint32_t number = 0; number < entries_.size(); ++number) {
    entries_[number].charge = charge_of(plan_.slices[number]);
    entries_[number].credit = plan_.credit_bytes;
    entries_[number].is_ready = &is_ready_;
    Operation& operation = *operations.emplace_back(std::make_shared<Operation>(
        engine_, group_, signature, std::make_shared<WorkState>(), call_.timeout,
        [self, number](Operation& op) { return self->run(op, number); }));
    operation.compressor = call_.coding.spec;
    operation.trace_label = trace_label;
    operation.on_end = [self, number](const Status& status) {
      if (self->failure_.is_ok()) self->failure_ = status;
      self->queue_->give_back(self->entries_[number]);
      self->end_part(status);
    };
  }
  work_->set_stage(Stage::Exchanging);
  engine_.start_slices(operations);
}

/// It is empty if this rank gets no result of the slice.
std::span<std::byte> CompressedSum::output_of(const SumPlan::Slice& slice) const noexcept {
  const bool is_own = slice.owner == SliceJob::kAll || slice.owner == group_->rank();
  if (!is_own || call_.input == nullptr) return {};
  const std::size_t element = element_bytes(call_.dtype);
  return {static_cast<std::byte*>(call_.output) + slice.offset * element, slice.count * element};
}

/// The credit must hold a slice for the owners on all hosts, or some links idle.
std::size_t CompressedSum::charge_of(const SumPlan::Slice& slice) const noexcept {
  std::size_t bytes = slice.count * element_bytes(call_.dtype);
  const bool only_sends = slice.owner != SliceJob::kAll && slice.owner != group_->rank();
  if (only_sends && plan_.hosts.hosts() == plan_.hosts.ranks())
    bytes /= static_cast<std::size_t>(plan_.hosts.hosts() - 1);
  return std::max(bytes, kSmallestCharge);
}

Task<> CompressedSum::run(Operation& op, std::uint32_t number) {
  queue_->add(entries_[number]);
  auto granted = entries_[number].granted.in(op);
  co_await granted;
  try {
    Task<> slice = run_granted(op, number);
    co_await slice;
  } catch (...) {
    queue_->give_back(entries_[number]);  // Its operation may not end before a peer lets go.
    throw;
  }
}

Task<> CompressedSum::run_granted(Operation& op, std::uint32_t number) {
  if (!op.failure().is_ok()) throw Error(op.failure());
  if (!failure_.is_ok()) throw Error(failure_);

  const SumPlan::Slice& slice = plan_.slices[number];
  const std::size_t element = element_bytes(call_.dtype);
  std::span<std::byte> output = output_of(slice);
  const auto* input = static_cast<const std::byte*>(call_.input);
  if (input == nullptr) {
    output = op.scratch(slice.count * element);
    std::ranges::fill(output, std::byte{0});
    input = output.data();
  } else {
    input += slice.first * element;
    if (!call_.may_spoil && !call_.on_device && !output.empty()) {
      const std::span<std::byte> backup = backups_.take(output.size());
      auto copy = op.compute(output.size(),
                             [&] { copy_to_backup(output.data(), backup.data(), backup.size()); });
      co_await copy;
      overwritten_.emplace_back(output.data(), backup);
    }
  }
  if (plan_.is_scaled) {
    Task<> scaled = run_scaled(op, number, input, output.data());
    co_await scaled;
    co_return;
  }
  // As in a gradient exchange, a slice writes no result on a rank that does not own it.
  std::byte* const result = output.empty() ? const_cast<std::byte*>(input) : output.data();
  const SliceJob job = plan_.job(number, input, result);
  Task<std::optional<bool>> exchange = exchange_slice(op, job);
  co_await exchange;
}

/// The slice is exchanged as fp32, so that 16 bits are rounded once, and overflow only if the scaled
/// result does. CPUs divide as GPUs do, for the same bits. `output` may be null.
Task<> CompressedSum::run_scaled(Operation& op, std::uint32_t number, const std::byte* input,
                                 std::byte* output) {
  const ScaledEnds ends{input, output, call_.dtype, static_cast<float>(1 / call_.pre_scale),
                        static_cast<float>(1 / call_.post_scale)};
  const SliceJob bare = plan_.job(number, nullptr, nullptr);
  if (bare.device != nullptr) {
    Task<> on_device = bare.device->exchange_scaled(op, bare, ends);
    co_await on_device;
    co_return;
  }
  const std::span<std::byte> room = op.scratch(bare.count() * sizeof(float));
  const std::span values(reinterpret_cast<float*>(room.data()), bare.count());
  auto load = op.compute(room.size(), [&] {
    compressors::to_float(ends.dtype, input, values.data(), values.size());
    for (float& value : values) value /= ends.divisor_before;
  });
  co_await load;
  const SliceJob job = packed_job(bare, DType::Float32, room, room);
  Task<std::optional<bool>> exchange = exchange_slice(op, job);
  co_await exchange;
  if (output == nullptr) co_return;
  auto store = op.compute(room.size(), [&] {
    for (float& value : values) value /= ends.divisor_after;
    compressors::from_float(values.data(), ends.dtype, output, values.size());
  });
  co_await store;
}

void CompressedSum::end_part(const Status& status) {
  if (failure_.is_ok()) failure_ = status;
  if (--parts_to_end_ > 0) return;
  if (!failure_.is_ok() && !process::exits())  // Otherwise the memory may be gone.
    for (const auto& [output, backup] : overwritten_) std::ranges::copy(backup, output);
  backups_.release();
  if (on_end) std::exchange(on_end, nullptr)(failure_);
  work_->complete(failure_);
}

}  // namespace tersum::runtime
