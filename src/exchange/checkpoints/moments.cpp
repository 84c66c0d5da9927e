// Saves an exchange as it was at the last commit of another rank.
//
// Compressors keep their committed states until the next step is committed, and that step cannot
// end without the other rank. So this rank may be in it already.
#include <algorithm>

#include "compressors/feedback.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum {
namespace {

/// Returns whether all of `works` have ended. Throws the Error of one that has failed.
bool have_succeeded(const std::vector<std::shared_ptr<WorkState>>& works) {
  if (!std::ranges::all_of(works, [](const auto& work) { return work->done(); })) return false;
  for (const auto& work : works)
    if (Status status = work->status(); !status.is_ok()) throw Error(status);
  return true;
}

}  // namespace

std::size_t ExchangeState::saved_bytes() const {
  constexpr std::size_t kLengths = 256;  // of a gradient's parts, and the header
  std::size_t bytes = 0;
  for (std::size_t g = 0; g < plan_->gradients.size(); ++g) {
    const PlannedGradient& gradient = plan_->gradients[g];
    if (!gradient.has_state) continue;
    const CompressorTraits& traits = gradient.method->traits();
    const bool has_two = traits.sends_changes || compressors::momentum_of(*gradient.method) != 0;
    const std::size_t arrays =
        (has_two ? 2 : 1) + (memory_->reducer_state(g) != nullptr ? std::size_t{1} : 0);
    const std::size_t array = gradient.count * sizeof(float);
    bytes += kLengths + gradient.key.size() + (traits.keeps_gradients ? arrays * array : 0);
    if (traits.aggregation == Aggregation::Rounds) bytes += array / 16;  // for factors
  }
  return bytes;
}

ExchangeState::Moment ExchangeState::moment() const {
  const std::lock_guard lock(mutex_);
  return {committed_steps_, step_, scale_};
}

std::optional<std::vector<std::byte>> ExchangeState::save_at(const Moment& moment,
                                                             std::span<const std::size_t> applied) {
  require_usable();
  const auto require_not_past = [&] {
    if (committed_steps_ > moment.commits)
      throw Error(Code::InvalidState, "its training has continued");
  };
  const auto is_step_done = [&] {
    return submitted_count_ == works_.size() && have_succeeded(works_);
  };
  std::unique_lock lock(mutex_);
  require_not_past();
  if (!applied.empty() && (committed_steps_ < moment.commits || !is_step_done()))
    return std::nullopt;
  if (!have_succeeded(earlier_)) return std::nullopt;
  if (committed_steps_ < moment.commits) {
    if (committed_steps_ + 1 != moment.commits || !is_step_done()) return std::nullopt;
    // The other rank has committed this step, so all will. The caller may still wait for it.
    rounds_->begin(round_ + 1);
  }
  lock.unlock();
  rounds_->settle();
  lock.lock();
  require_not_past();
  if (!applied.empty() && !is_step_done()) return std::nullopt;
  for (const std::size_t gradient : applied) {
    plan_->gradient(gradient);  // It may refuse.
    for (CompressorState* state : {memory_->state(gradient), memory_->reducer_state(gradient)})
      if (state != nullptr) state->commit();
    memory_->velocities().commit(gradient);
  }
  return saved_as(moment.step, moment.scale / (committed_steps_ == moment.commits ? scale_ : 1));
}

}  // namespace tersum
