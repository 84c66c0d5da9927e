// The calls of GradientExchange for what outlives a step or a plan.
#include "src/base/rethrow.hpp"
#include "src/kept/kept_exchange.hpp"

namespace tersum {

void GradientExchange::commit_without(std::span<const std::size_t> gradients) {
  exchange_->commit_without(gradients);
}
void GradientExchange::mark() {
  exchange_->mark();
}
void GradientExchange::mark_only(std::span<const std::size_t> gradients) {
  exchange_->mark_only(gradients);
}
void GradientExchange::keep_copy(bool is_on) {
  exchange_->keep_copy(is_on);
}
void GradientExchange::load_copy() try { exchange_->load_copy(); } catch (...) {
  rethrow_as_error("load_copy");
}
ExchangeProgress GradientExchange::progress() const {
  return exchange_->progress();
}

void GradientExchange::set_loss_scale(double scale) try {
  exchange_->set_loss_scale(scale);
} catch (...) {
  rethrow_as_error("set_loss_scale");
}
std::optional<double> GradientExchange::loss_scale() const {
  return exchange_->loss_scale();
}
void GradientExchange::get_velocity(std::size_t index, void* values) const {
  exchange_->usable()->velocities().get(index, values);
}
void GradientExchange::set_velocity(std::size_t index, const void* values) {
  exchange_->set_velocity(index, values);
}

bool GradientExchange::remembers() const {
  return exchange_->remembers();
}
bool GradientExchange::can_drop_state() const {
  return exchange_->can_drop_state();
}
void GradientExchange::drop_state() try { exchange_->drop_state(); } catch (...) {
  rethrow_as_error("drop_state");
}
std::vector<float> GradientExchange::take_owed(std::size_t index) {
  return exchange_->take_owed(index);
}

void GradientExchange::release(std::chrono::milliseconds linger) try {
  exchange_->release(linger);
} catch (...) {
  rethrow_as_error("release");
}
void GradientExchange::close() {
  exchange_->close();
}
void GradientExchange::keep(std::span<const std::span<const std::byte>> saved) try {
  exchange_->keep(saved);
} catch (...) {
  rethrow_as_error("keep");
}
const std::vector<std::vector<std::byte>>& GradientExchange::kept() const noexcept {
  return exchange_->kept();
}
void GradientExchange::restore(bool takes_over) try {
  exchange_->restore(takes_over);
} catch (...) {
  rethrow_as_error("restore");
}
void GradientExchange::forget() {
  exchange_->forget();
}

std::vector<std::byte> GradientExchange::save_committed() const try {
  return exchange_->save_committed();
} catch (...) {
  rethrow_as_error("save_committed");
}
void GradientExchange::offer_state() try { exchange_->offer_state(); } catch (...) {
  rethrow_as_error("offer_state");
}
SavedStates GradientExchange::fetch(const FetchOptions& options) const try {
  return exchange_->fetch(options);
} catch (...) {
  rethrow_as_error("fetch");
}
void GradientExchange::withdraw_state(std::chrono::milliseconds linger) {
  exchange_->withdraw_state(linger);
}

SavedStates hand_out(const Communicator& communicator,
                     std::span<const std::span<const std::byte>> read) try {
  return fetch::hand_out(communicator, read);
} catch (...) {
  rethrow_as_error("hand_out");
}

void finish_fetching(std::chrono::milliseconds linger) {
  fetch::Fetcher::close_all(linger);
}

}  // namespace tersum
