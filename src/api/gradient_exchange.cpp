#include "tersum/gradient_exchange.hpp"

#include "compressors/feedback.hpp"
#include "src/base/rethrow.hpp"
#include "src/planner/current_exchange.hpp"
#include "src/session/package_variables.hpp"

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

/// For what needs the engine, or a lock that another thread may have had at a fork.
CurrentExchange& usable(const std::shared_ptr<CurrentExchange>& exchange) {
  exchange->now()->require_usable();
  return *exchange;
}
std::shared_ptr<ExchangeState> now(const std::shared_ptr<CurrentExchange>& exchange) {
  return usable(exchange).now();
}

}  // namespace

GradientExchange::GradientExchange(Communicator communicator, std::vector<Gradient> gradients,
                                   const ExchangeOptions& options) try {
  if (!communicator.valid())
    throw Error(Code::InvalidState, "a gradient exchange needs a connected communicator");
  runtime::Engine::require_may_block("a new gradient exchange");
  communicator.state()->session->require_usable();
  communicator = Communicator(communicator.state());  // which is exact
  exchange_ = std::make_shared<CurrentExchange>(communicator, gradients, options);
  warn_of_wrong_variable(communicator, gradients, options);
} catch (...) {
  rethrow_as_error("a gradient exchange cannot be made");
}

Work GradientExchange::submit(std::string_view key, Elements data, Stream stream) try {
  return submit(exchange_->now()->plan().index_of(key), data, stream);
} catch (...) {
  rethrow_as_error("submit");
}

Work GradientExchange::submit(std::size_t index, Elements data, Stream stream) try {
  check_elements(now(exchange_)->plan().gradient(index), data);
  return submit(index, data.data, stream);
} catch (...) {
  rethrow_as_error("submit");
}

Work GradientExchange::submit(std::string_view key, void* data, Stream stream) try {
  return submit(exchange_->now()->plan().index_of(key), data, stream);
} catch (...) {
  rethrow_as_error("submit");
}

Work GradientExchange::submit(std::size_t index, void* data, Stream stream) {
  const Submission alone{index, data};
  return submit(std::span(&alone, 1), stream);
}

Work GradientExchange::submit(std::span<const Submission> bucket, Stream stream) try {
  return usable(exchange_).submit(bucket, stream);
} catch (...) {
  rethrow_as_error("submit");
}

void GradientExchange::skip_rest() try { now(exchange_)->skip_rest(); } catch (...) {
  rethrow_as_error("skip_rest");
}

bool GradientExchange::let_payloads_wait() try {
  return now(exchange_)->let_payloads_wait();
} catch (...) {
  rethrow_as_error("let_payloads_wait");
}
Work GradientExchange::set_aside(std::size_t index) try {
  return now(exchange_)->set_aside(index);
} catch (...) {
  rethrow_as_error("set_aside");
}
WaitingGradient GradientExchange::waiting(std::size_t index) const {
  return now(exchange_)->waiting(index);
}
void GradientExchange::give_memory(std::size_t index, void* data, Stream stream) try {
  now(exchange_)->give_memory(index, data, stream);
} catch (...) {
  rethrow_as_error("give_memory");
}

void GradientExchange::wait(std::string_view key) {
  const auto exchange = now(exchange_);
  exchange->wait(exchange->plan().index_of(key));
}
void GradientExchange::wait(std::size_t index) {
  now(exchange_)->wait(index);
}
void GradientExchange::wait_all() {
  now(exchange_)->wait_all();
}
void GradientExchange::commit() {
  now(exchange_)->commit();
}
void GradientExchange::rollback() {
  now(exchange_)->rollback();
}
std::vector<std::byte> GradientExchange::save() const try {
  return now(exchange_)->save();
} catch (...) {
  rethrow_as_error("save");
}
void GradientExchange::load(std::span<const std::byte> bytes) try {
  usable(exchange_).load({&bytes, 1}, ExchangeState::Source::Own);
} catch (...) {
  rethrow_as_error("load");
}
void GradientExchange::load(std::span<const std::span<const std::byte>> all) try {
  usable(exchange_).load(all, ExchangeState::Source::All);
} catch (...) {
  rethrow_as_error("load");
}
void GradientExchange::take_over(std::span<const std::byte> bytes) try {
  usable(exchange_).load({&bytes, 1}, ExchangeState::Source::Survivor);
} catch (...) {
  rethrow_as_error("take_over");
}
void GradientExchange::set_residuals(std::span<const Residual> residuals) try {
  load(now(exchange_)->checkpoint_of(residuals));
} catch (...) {
  rethrow_as_error("set_residuals");
}
void GradientExchange::reset() try { now(exchange_)->reset(); } catch (...) {
  rethrow_as_error("reset");
}
void GradientExchange::scale_residuals(double factor) try {
  now(exchange_)->scale_residuals(factor);
} catch (...) {
  rethrow_as_error("scale_residuals");
}
bool GradientExchange::has_state() const {
  return exchange_->has_state();
}
void GradientExchange::set_step(std::uint64_t step) try {
  now(exchange_)->set_step(step);
} catch (...) {
  rethrow_as_error("set_step");
}
std::string GradientExchange::compressor(std::size_t index) const {
  return exchange_->now()->plan().gradient(index).method->spec();
}
double GradientExchange::momentum(std::size_t index) const {
  return compressors::momentum_of(*exchange_->now()->plan().gradient(index).method);
}
std::uint64_t GradientExchange::plan_hash() const {
  return exchange_->now()->plan().hash;
}
ExchangeStatistics GradientExchange::statistics() const {
  return usable(exchange_).statistics();
}

std::vector<SliceReport> GradientExchange::plan() const try {
  std::vector<SliceReport> reports;
  const auto exchange = exchange_->now();
  const ExchangePlan& plan = exchange->plan();
  for (const PlannedSlice& slice : plan.slices)
    reports.push_back(
        {slice.keys, slice.bucket, slice.priority, slice.bytes, compressor_of(plan, slice)});
  return reports;
} catch (...) {
  rethrow_as_error("plan");
}

}  // namespace tersum
