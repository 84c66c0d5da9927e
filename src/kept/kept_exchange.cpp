#include "src/kept/kept_exchange.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "src/session/package_variables.hpp"

namespace tersum {

const std::shared_ptr<CurrentExchange>& KeptExchange::current() const {
  if (!current_)
    throw Error(Code::InvalidState, "the gradient exchange has no plan: call replan()");
  return current_;
}

std::shared_ptr<ExchangeState> KeptExchange::usable() const {
  auto state = current()->now();
  state->require_usable();
  return state;
}

ExchangeStatistics KeptExchange::statistics() const {
  std::unique_lock lock(mutex_);
  const std::shared_ptr<CurrentExchange> present = current_;
  ExchangeStatistics all = earlier_;
  lock.unlock();
  if (!present) return all;
  present->now()->require_usable();
  return all += present->statistics();
}

// ---- plans ----

void KeptExchange::replan(Communicator communicator, std::vector<Gradient> gradients,
                          ExchangeOptions options) {
  if (!communicator.valid())
    throw Error(Code::InvalidState, "a gradient exchange needs a connected communicator");
  runtime::Engine::require_may_block("a new gradient exchange");
  communicator.state()->session->require_usable();
  communicator = Communicator(communicator.state());  // which is exact
  release(std::chrono::minutes(1));  // The residuals of two plans may not fit a GPU together.
  options.without_state = options.without_state || has_dropped_state_;
  auto made = std::make_shared<CurrentExchange>(communicator, gradients, options);
  warn_of_wrong_variable(communicator, gradients, options);
  gradients_ = std::move(gradients);
  options_ = std::move(options);
  rank_ = communicator.rank();
  size_ = communicator.size();
  const std::lock_guard lock(mutex_);
  current_ = std::move(made);
}

void KeptExchange::release(std::chrono::milliseconds linger) {
  if (!current_) return;
  mark();
  if (was_used_) {
    commit();
    // What is kept already may have more than this plan has taken of it.
    if (kept_.states.empty()) kept_ = {.states = {usable()->save()}};
    kept_.velocities = usable()->velocities().save();
  }
  withdraw_state(linger);
  close();
}

void KeptExchange::close() {
  const ExchangeStatistics counted = statistics();
  offered_.reset();
  std::shared_ptr<CurrentExchange> last;  // It waits for the gradients in flight, at the end.
  {
    const std::lock_guard lock(mutex_);
    earlier_ = counted;
    last.swap(current_);
  }
  was_used_ = has_values_ = false;
  mark();
}

void KeptExchange::keep(Views saved) {
  Copy copy{.is_read = true};
  for (const auto& one : saved) copy.states.emplace_back(one.begin(), one.end());
  loss_scale_.reset();
  const std::lock_guard lock(mutex_);
  kept_ = std::move(copy);
}

void KeptExchange::restore(bool takes_over) {
  if (!current_ || (kept_.states.empty() && !takes_over)) return;
  const std::vector<std::span<const std::byte>> views(kept_.states.begin(), kept_.states.end());
  mark();
  commit();
  if (takes_over) {
    take_over(Views(views).first(std::min<std::size_t>(1, views.size())), kept_.is_read);
  } else {
    const bool is_own = views.size() == 1 && Checkpoint(views.front()).size() > 1;
    replace_state(views, is_own ? ExchangeState::Source::Own : ExchangeState::Source::All,
                  kept_.is_read);
  }
  if (kept_.factor != 1) usable()->scale_residuals(kept_.factor);
  usable()->velocities().load(kept_.velocities);
  if (takes_over) note_use();
}

void KeptExchange::forget() {
  note_use();
  was_used_ = false;
}

void KeptExchange::note_use() {
  was_used_ = true;
  const std::lock_guard lock(mutex_);
  kept_ = {};
}

// ---- steps ----

Work KeptExchange::submit(std::span<const Submission> bucket, Stream stream) {
  const std::optional<std::uint64_t> step = usable()->steps_before_next();
  if (step) copy_before_commit();
  Work work = current_->submit(bucket, stream);
  if (step && counted_step_.exchange(*step) != *step) ++unapplied_;
  has_values_ = true;
  note_use();
  return work;
}

bool KeptExchange::is_open() const {
  return has_values_ && usable()->has_all_gradients();
}

void KeptExchange::copy_before_commit() {
  if (!keeps_copy_ || unapplied_ != 1 || !is_open()) return;
  try {
    set_marked({.state = std::make_shared<tersum::fetch::EarlierState>(usable()->moment(),
                                                                       save_committed()),
                .velocities = usable()->velocities().save()});
  } catch (const Error& error) {  // Most loops never need the copy, and progress() says it lacks.
    if (error.code() != Code::OutOfMemory) throw;
  }
}

void KeptExchange::set_marked(Marked marked) {
  if (offered_) offered_->keep(marked.state);
  const std::lock_guard lock(mutex_);
  std::swap(marked_, marked);
}

std::pair<std::shared_ptr<const tersum::fetch::EarlierState>, double> KeptExchange::marked_state()
    const {
  const std::lock_guard lock(mutex_);
  return {marked_.state, marked_.factor};
}

void KeptExchange::commit() {
  copy_before_commit();
  usable()->commit();
  has_values_ = false;
}

void KeptExchange::commit_without(std::span<const std::size_t> gradients) {
  usable()->commit_without(gradients);
  has_values_ = false;
}

void KeptExchange::rollback() {
  const auto state = usable();
  has_values_ = false;
  mark();
  state->rollback();
}

void KeptExchange::mark() {
  unapplied_ = 0;
  counted_step_ = kNoStep;
  set_marked({});
  const std::lock_guard lock(mutex_);
  applied_.clear();
}

void KeptExchange::mark_only(std::span<const std::size_t> gradients) {
  const auto state = usable();
  for (const std::size_t gradient : gradients) state->plan().gradient(gradient);  // It may refuse.
  const std::uint64_t commits = state->moment().commits;
  const std::lock_guard lock(mutex_);
  applied_.assign(gradients.begin(), gradients.end());
  applied_at_ = commits;
}

std::vector<std::size_t> KeptExchange::applied() const {
  if (!is_open()) return {};
  const std::uint64_t commits = usable()->moment().commits;
  const std::lock_guard lock(mutex_);
  return commits == applied_at_ ? applied_ : std::vector<std::size_t>();
}

void KeptExchange::load_copy() {
  const Marked copy = marked_;
  if (!copy.state)
    throw Error(Code::InvalidState,
                "load_copy: there is no copy; call keep_copy() before the steps");
  mark();
  commit();
  const std::span<const std::byte> view(copy.state->saved);
  replace_state({&view, 1}, ExchangeState::Source::Own);
  usable()->velocities().load(copy.velocities);
  if (copy.factor != 1) usable()->scale_residuals(copy.factor);
}

ExchangeProgress KeptExchange::progress() const {
  const bool is_step_open = is_open();
  const std::lock_guard lock(mutex_);
  return {.unapplied = unapplied_,
          .is_open = is_step_open,
          .has_copy = marked_.state != nullptr,
          .was_used = was_used_ || !kept_.states.empty()};
}

// ---- state ----

/// A plan in between may have merged some residuals, so bytes that are kept come first.
KeptExchange::Bytes KeptExchange::save() const {
  for (const Bytes& saved : kept_.states) {
    const Checkpoint about(saved);
    if (kept_.factor == 1 && about.rank() == rank_ && about.size() == size_) return saved;
  }
  return usable()->save();
}

KeptExchange::Bytes KeptExchange::save_committed() const {
  const auto state = usable();
  runtime::Engine::require_may_block("save_committed");
  if (const auto [earlier, factor] = marked_state(); earlier)
    return earlier->at_scale(state->plan(), earlier->moment.scale * factor);
  return tersum::fetch::saved_at(*state, state->moment(), applied(), [] { return true; });
}

void KeptExchange::replace_state(Views saved, ExchangeState::Source source, bool is_read) {
  usable();
  current_->load(saved, source, is_read);
  was_used_ = true;
  mark();
}

/// Where hosts keep the state, all ranks load together. So one that has nothing, or nothing that fits,
/// loads what it has now.
void KeptExchange::take_over(Views saved, bool is_read) {
  const auto take_part = [this] {
    const auto state = usable();
    if (!state->plan().hosts_keep_state || !state->plan().residuals_by_host) return;
    const Bytes own = state->save();
    const std::span<const std::byte> view(own);
    replace_state({&view, 1}, ExchangeState::Source::Survivor);
  };
  if (saved.empty() || saved.front().empty()) return take_part();
  try {
    replace_state(saved, ExchangeState::Source::Survivor, is_read);
  } catch (const CheckpointError&) {
    take_part();
    throw;
  }
}

void KeptExchange::load(Views saved, ExchangeState::Source source) {
  source == ExchangeState::Source::Survivor ? take_over(saved, true)
                                            : replace_state(saved, source, true);
  loss_scale_.reset();
  note_use();
}

void KeptExchange::set_residuals(std::span<const Residual> residuals) {
  const Bytes bytes = usable()->checkpoint_of(residuals);
  const std::span<const std::byte> view(bytes);
  replace_state({&view, 1}, ExchangeState::Source::Own);
  if (!residuals.empty()) loss_scale_.reset();  // Zeros fit any scale.
  note_use();
}

void KeptExchange::set_velocity(std::size_t index, const void* values) {
  usable()->velocities().set(index, values);
  was_used_ = true;
}

void KeptExchange::reset() {
  if (current_) usable()->reset();
  mark();
  forget();
}

void KeptExchange::scale_residuals(double factor) {
  usable()->scale_residuals(factor);
  was_used_ = true;
  const std::lock_guard lock(mutex_);
  kept_.factor *= factor;
  marked_.factor *= factor;
}

void KeptExchange::set_loss_scale(double scale) {
  if (!(scale > 0) || !std::isfinite(scale)) return;
  if (const double before = loss_scale_.value_or(scale); before != scale) {
    if (!current_) return;  // What is kept stays in its scale until a plan has it.
    commit();
    scale_residuals(scale / before);
  }
  loss_scale_ = scale;
}

bool KeptExchange::remembers() const {
  return current_ && std::ranges::any_of(current_->now()->plan().gradients, keeps_values);
}

bool KeptExchange::can_drop_state() const {
  return !current_ || std::ranges::none_of(current_->now()->plan().gradients, defines_update);
}

void KeptExchange::drop_state() {
  if (!can_drop_state())
    throw Error(
        Code::InvalidState,
        "drop_state: the state of this compressor defines the update, so no other can stand "
        "in for it. Apply each result once, or use preset:lean, which keeps no state");
  has_dropped_state_ = true;
  if (!current_) return forget();
  if (!remembers()) return;
  mark();
  commit();
  owed_ = collect_owed(*usable());
  const std::uint64_t step = usable()->moment().step;
  const bool was_offered = offered_ != nullptr;
  forget();
  const Communicator communicator = usable()->communicator();
  replan(communicator, gradients_, options_);
  usable()->set_step(step);
  was_used_ = true;
  if (was_offered) offer_state();
}

std::vector<float> KeptExchange::take_owed(std::size_t index) {
  const auto found = owed_.find(current()->now()->plan().gradient(index).key);
  if (found == owed_.end() || found->second.empty()) return {};
  std::vector<float> addend = std::move(found->second.front());
  found->second.pop_front();
  return addend;
}

// ---- whole checkpoints ----

void KeptExchange::offer_state() {
  if (!offered_) offered_ = std::make_unique<tersum::fetch::Residuals>(current());
}

SavedStates KeptExchange::fetch(const FetchOptions& options) const {
  if (!offered_)
    throw Error(Code::InvalidState, "fetch: call offer_state() of the exchange on all ranks first");
  const tersum::fetch::Deadlines deadlines{options.silence, options.total};
  if (const auto [earlier, factor] = marked_state(); earlier && has_values_)
    return offered_->fetch(options.is_exact, options.factor * factor, deadlines, earlier.get());
  return offered_->fetch(options.is_exact, options.factor, deadlines, nullptr, applied());
}

void KeptExchange::withdraw_state(std::chrono::milliseconds linger) {
  if (offered_) offered_->close(linger);
}

}  // namespace tersum
