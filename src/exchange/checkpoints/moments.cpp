// Saves an exchange as it was at the last commit of another rank.
//
// Compressors keep their committed states until the next step is committed, and that step cannot
// end without the other rank. So this rank may be in it already.
#include <algorithm>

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

ExchangeState::Moment ExchangeState::moment() const {
  const std::lock_guard lock(mutex_);
  return {committed_steps_, step_, scale_};
}

std::optional<std::vector<std::byte>> ExchangeState::save_at(const Moment& moment) {
  require_usable();
  const auto require_not_past = [&] {
    if (committed_steps_ > moment.commits)
      throw Error(Code::InvalidState, "its training has continued");
  };
  std::unique_lock lock(mutex_);
  require_not_past();
  if (!have_succeeded(earlier_)) return std::nullopt;
  if (committed_steps_ < moment.commits) {
    const bool lacks_commit =
        committed_steps_ + 1 == moment.commits && submitted_count_ == works_.size();
    if (!lacks_commit || !have_succeeded(works_)) return std::nullopt;
    // The other rank has committed this step, so all will. The caller may still wait for it.
    rounds_->begin(round_ + 1);
  }
  lock.unlock();
  rounds_->settle();
  lock.lock();
  require_not_past();
  return saved_as(moment.step, moment.scale / (committed_steps_ == moment.commits ? scale_ : 1));
}

}  // namespace tersum
