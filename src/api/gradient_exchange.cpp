#include "tersum/gradient_exchange.hpp"

#include "compressors/feedback.hpp"
#include "src/kept/kept_exchange.hpp"
#include "src/base/rethrow.hpp"

namespace tersum {
namespace {

/// Error InvalidArgument unless `data` is what was registered.
void check_elements(const PlannedGradient& gradient, const Elements& data) {
  const bool counted = data.count != Elements::kUnknown;
  if (data.dtype == gradient.dtype && (!counted || data.count == gradient.count)) return;
  const auto text = [&](std::size_t count, DType dtype) {
    return (counted ? std::to_string(count) + " " : "") + std::string(to_string(dtype));
  };
  gradient.refuse(" was registered as " + text(gradient.count, gradient.dtype) + ", but data is " +
                  text(data.count, data.dtype) +
                  ": hand over what was registered, or register what it is (Gradient::dtype, "
                  "Gradient::count)");
}

}  // namespace

ExchangeStatistics& ExchangeStatistics::operator+=(const ExchangeStatistics& other) noexcept {
  steps += other.steps;
  sent_bytes += other.sent_bytes;
  dense_bytes += other.dense_bytes;
  slices += other.slices;
  overdrawn_slices += other.overdrawn_slices;
  link_sent_bytes += other.link_sent_bytes;
  return *this;
}

GradientExchange::GradientExchange() : exchange_(std::make_shared<KeptExchange>()) {}

GradientExchange::GradientExchange(Communicator communicator, std::vector<Gradient> gradients,
                                   const ExchangeOptions& options)
    : GradientExchange() {
  replan(std::move(communicator), std::move(gradients), options);
}

const std::shared_ptr<CurrentExchange>& GradientExchange::state() const {
  return exchange_->current();
}

void GradientExchange::replan(Communicator communicator, std::vector<Gradient> gradients,
                              const ExchangeOptions& options, bool restores) try {
  exchange_->replan(std::move(communicator), std::move(gradients), options);
  if (restores) exchange_->restore(false);
} catch (...) {
  rethrow_as_error("a gradient exchange cannot be made");
}

Work GradientExchange::submit(std::string_view key, Elements data, Stream stream) try {
  return submit(state()->now()->plan().index_of(key), data, stream);
} catch (...) {
  rethrow_as_error("submit");
}

Work GradientExchange::submit(std::size_t index, Elements data, Stream stream) try {
  check_elements(exchange_->usable()->plan().gradient(index), data);
  return submit(index, data.data, stream);
} catch (...) {
  rethrow_as_error("submit");
}

Work GradientExchange::submit(std::string_view key, void* data, Stream stream) try {
  return submit(state()->now()->plan().index_of(key), data, stream);
} catch (...) {
  rethrow_as_error("submit");
}

Work GradientExchange::submit(std::size_t index, void* data, Stream stream) {
  const Submission alone{index, data};
  return submit(std::span(&alone, 1), stream);
}

Work GradientExchange::submit(std::span<const Submission> bucket, Stream stream) try {
  return exchange_->submit(bucket, stream);
} catch (...) {
  rethrow_as_error("submit");
}

void GradientExchange::skip_rest() try { exchange_->usable()->skip_rest(); } catch (...) {
  rethrow_as_error("skip_rest");
}

void GradientExchange::hold_deadlines(bool is_held) {
  exchange_->usable()->hold_deadlines(is_held);
}

bool GradientExchange::let_payloads_wait() try {
  return exchange_->usable()->let_payloads_wait();
} catch (...) {
  rethrow_as_error("let_payloads_wait");
}
Work GradientExchange::set_aside(std::size_t index) try {
  return exchange_->usable()->set_aside(index);
} catch (...) {
  rethrow_as_error("set_aside");
}
WaitingGradient GradientExchange::waiting(std::size_t index) const {
  return exchange_->usable()->waiting(index);
}
void GradientExchange::give_memory(std::size_t index, void* data, Stream stream) try {
  exchange_->usable()->give_memory(index, data, stream);
} catch (...) {
  rethrow_as_error("give_memory");
}

void GradientExchange::wait(std::string_view key) {
  const auto exchange = exchange_->usable();
  exchange->wait(exchange->plan().index_of(key));
}
void GradientExchange::wait(std::size_t index) {
  exchange_->usable()->wait(index);
}
void GradientExchange::wait_all() {
  exchange_->usable()->wait_all();
}
void GradientExchange::commit() {
  exchange_->commit();
}
void GradientExchange::rollback() {
  exchange_->rollback();
}
std::vector<std::byte> GradientExchange::save() const try {
  return exchange_->save();
} catch (...) {
  rethrow_as_error("save");
}
void GradientExchange::load(std::span<const std::byte> bytes) try {
  exchange_->load({&bytes, 1}, ExchangeState::Source::Own);
} catch (...) {
  rethrow_as_error("load");
}
void GradientExchange::load(std::span<const std::span<const std::byte>> all) try {
  exchange_->load(all, ExchangeState::Source::All);
} catch (...) {
  rethrow_as_error("load");
}
void GradientExchange::take_over(std::span<const std::byte> bytes) try {
  exchange_->load({&bytes, 1}, ExchangeState::Source::Survivor);
} catch (...) {
  rethrow_as_error("take_over");
}
void GradientExchange::set_residuals(std::span<const Residual> residuals) try {
  exchange_->set_residuals(residuals);
} catch (...) {
  rethrow_as_error("set_residuals");
}
void GradientExchange::reset() try { exchange_->reset(); } catch (...) {
  rethrow_as_error("reset");
}
void GradientExchange::scale_residuals(double factor) try {
  exchange_->scale_residuals(factor);
} catch (...) {
  rethrow_as_error("scale_residuals");
}
bool GradientExchange::has_state() const {
  return exchange_->has_state();
}
void GradientExchange::set_step(std::uint64_t step) try {
  exchange_->usable()->set_step(step);
} catch (...) {
  rethrow_as_error("set_step");
}
std::string GradientExchange::compressor(std::size_t index) const {
  return state()->now()->plan().gradient(index).method->spec();
}
double GradientExchange::momentum(std::size_t index) const {
  return compressors::momentum_of(*state()->now()->plan().gradient(index).method);
}
std::uint64_t GradientExchange::plan_hash() const {
  return state()->now()->plan().hash;
}
ExchangeStatistics GradientExchange::statistics() const {
  return exchange_->statistics();
}

std::vector<SliceReport> GradientExchange::plan() const try {
  std::vector<SliceReport> reports;
  const auto exchange = state()->now();
  const ExchangePlan& plan = exchange->plan();
  for (const PlannedSlice& slice : plan.slices)
    reports.push_back(
        {slice.keys, slice.bucket, slice.priority, slice.bytes, compressor_of(plan, slice)});
  return reports;
} catch (...) {
  rethrow_as_error("plan");
}

}  // namespace tersum
