// Implements what ExchangeRounds and ExchangeState do for GradientExchange::let_payloads_wait().
//
// A slice gives its credit back once it is encoded, so that the next gradients are encoded too. The
// owner takes credit again to decode. So the credit still bounds the memory in which slices work.
#include "src/exchange/exchange_state.hpp"
#include "src/exchange/waiting/payloads.hpp"

namespace tersum {

using runtime::Operation;
using runtime::SliceJob;
using runtime::Task;

// ---- the caller's side ----

bool ExchangeState::let_payloads_wait() {
  const std::lock_guard lock(mutex_);
  require_between_steps("let_payloads_wait");
  if (!WaitingPayloads::suit(*plan_)) return false;
  rounds_->let_payloads_wait(round_);
  return true;
}

Work ExchangeState::set_aside(std::size_t index) {
  const PlannedGradient& gradient = plan_->gradient(index);
  const std::lock_guard lock(mutex_);
  if (!works_[index]) gradient.refuse(" has not been submitted in this step", Code::InvalidState);
  auto& released = released_[index];
  if (!released) {
    released = make_work(index);
    works_[index]->on_complete([released](const Status& status) { released->complete(status); });
    rounds_->set_aside(round_, index, released);
  }
  return Work(released);
}

WaitingGradient ExchangeState::waiting(std::size_t index) const {
  plan_->gradient(index);  // It refuses a wrong index.
  runtime::Engine::require_may_block("waiting");
  std::unique_lock lock(mutex_);
  const std::uint64_t round = round_;
  lock.unlock();
  return rounds_->waiting(round, index);
}

void ExchangeState::give_memory(std::size_t index, void* data, Stream stream) {
  check({index, data}, stream);
  const std::lock_guard lock(mutex_);
  if (const auto released = released_.find(index);
      released == released_.end() || !released->second->done())
    plan_->gradients[index].refuse(" takes other memory only when the Work of set_aside() is done",
                                   Code::InvalidState);
  rounds_->give_memory(round_, index, data, stream);
}

// ---- on the way to the engine's thread ----

void ExchangeRounds::let_payloads_wait(std::uint64_t round) {
  engine().submit(runtime::make_command([self = shared_from_this(), round] {
    self->first_waiting_round_ = std::min(self->first_waiting_round_, round);
    if (!self->waiting_) self->begin_waiting_round();
  }));
}

void ExchangeRounds::set_aside(std::uint64_t round, std::size_t gradient,
                               std::shared_ptr<WorkState> released) {
  auto take = [self = shared_from_this(), round, gradient, work = std::move(released)] {
    if (self->waiting_ && self->round_ == round && !self->gradients_[gradient].skipped)
      self->waiting_->set_aside(gradient, work);
  };
  engine().submit(runtime::make_command(std::move(take)));
}

WaitingGradient ExchangeRounds::waiting(std::uint64_t round, std::size_t gradient) {
  WaitingGradient state;
  communicator_->session->run_on_engine([&] {
    if (waiting_ && round_ == round) state = waiting_->state(gradient);
  });
  return state;
}

void ExchangeRounds::give_memory(std::uint64_t round, std::size_t gradient, void* data,
                                 Stream stream) {
  auto take = [self = shared_from_this(), round, gradient, data](const Status& ready) {
    if (!ready.is_ok()) return self->fail_all_ranks(ready);
    if (!self->waiting_ || self->round_ != round) return;
    if (!self->waiting_->state(gradient).lacks_memory) return;
    self->gradients_[gradient].data = data;
    self->let_decode(self->waiting_->on_memory(gradient));
  };
  when_ready(plan_->gradients[gradient].on_device(), stream, std::move(take));
}

// ---- the engine's thread ----

void ExchangeRounds::begin_waiting_round() {
  if (waiting_)
    waiting_->begin_round();
  else if (round_ >= first_waiting_round_)
    waiting_ = std::make_shared<WaitingPayloads>(*plan_);
}

/// Another host's slices wait in its memory, and hold no credit there. If they overdrew the credit
/// here, a rank that is behind would encode a whole gradient at once.
bool ExchangeRounds::may_overdraw_for(int world_rank) const {
  const Session& session = *communicator_->session;
  return !waiting_ || session.host_of(world_rank) == session.host_of(group_->world());
}

void ExchangeRounds::let_wait(SliceJob& job, Operation& op) {
  op.queue_moved = &waiting_->moved();
  job.on_encoded = [this, &job] {
    if (!failure_.is_ok()) return;
    waiting_->on_read(job.slice);
    give_credit_back(job.slice);
    pump_later();
  };
  job.before_decoding = [this, &job](Operation& same) { return wait_for_memory(same, job); };
}

Task<> ExchangeRounds::wait_for_memory(Operation& op, SliceJob& job) {
  if (!failure_.is_ok()) throw Error(failure_);
  const auto grant = slices_[job.slice].second_half = std::make_shared<runtime::ExternalEvent>();
  let_decode(waiting_->on_arrived(job.slice));
  op.note("waiting for memory");
  auto granted = grant->in(op);
  co_await granted;
  for (runtime::SlicePart& part : job.parts)
    part.result = static_cast<std::byte*>(gradients_[part.gradient].data) +
                  part.offset * element_bytes(job.dtype);
}

void ExchangeRounds::on_waiting_slice_end(std::uint32_t slice) {
  let_decode(waiting_->on_arrived(slice));
  for (const std::uint32_t companion : waiting_->arrived_with(slice))
    for (const std::size_t gradient : plan_->slices[companion].gradients)
      complete_if_ended(gradients_[gradient]);
}

bool ExchangeRounds::awaits_bucket(const GradientTrack& track) const {
  return waiting_ && !waiting_->has_arrived(static_cast<std::size_t>(&track - gradients_.data()));
}

/// They are the most urgent slices, since the caller may be waiting for them.
void ExchangeRounds::let_decode(std::span<const std::uint32_t> slices) {
  if (slices.empty() || !failure_.is_ok()) return;
  for (const std::uint32_t slice : slices)
    if (slices_[slice].second_half) scheduler_.on_ready(slice, 0, plan_->slices[slice].charge);
  pump_later();
}

}  // namespace tersum
