// The works of gradients, and what a wait does if their slices still lack other gradients.
#include <algorithm>
#include <atomic>
#include <ranges>

#include "src/exchange/exchange_state.hpp"

namespace tersum {

using std::chrono::milliseconds;
using std::chrono::nanoseconds;

/// Who waits for one is not kept for ever by gradients that are never submitted; those that were
/// have deadlines and warnings of their own. Waits with a time limit add up, as Python makes them.
class ExchangeState::GradientWork final : public WorkState {
 public:
  GradientWork(std::weak_ptr<const ExchangeState> exchange, std::size_t gradient,
               const Config& config, milliseconds timeout)
      : exchange_(std::move(exchange)),
        gradient_(gradient),
        timeout_(timeout),
        is_traced_(!config.trace.empty()),
        warning_(config.stall_warning.count() > 0 ? config.stall_warning : milliseconds::max()),
        deadline_(timeout) {}

  bool wait_for(nanoseconds timeout) override {
    for (nanoseconds left = timeout; left > nanoseconds(0) && !done(); left -= kLookInterval) {
      send_early();
      const nanoseconds interval = std::min<nanoseconds>(left, kLookInterval);
      if (!WorkState::wait_for(interval)) count_wait(interval);
    }
    return done() && WorkState::wait_for(nanoseconds::max());
  }

  void wait() override {
    const auto begin = runtime::Clock::now();
    wait_for(nanoseconds::max());
    if (!is_traced_) return;
    const Submission self{gradient_};
    if (const auto exchange = exchange_.lock()) exchange->trace("wait", {&self, 1}, begin);
  }

 private:
  static constexpr milliseconds kLookInterval{100};
  /// The time that a thread has for its first submit() while another one waits for it.
  static constexpr milliseconds kGrace{3000};

  void send_early() {
    const auto exchange = exchange_.lock();
    const std::lock_guard lock(waits_mutex_);
    if (exchange && !has_asked_)
      has_asked_ = exchange->send_early(gradient_, *this, waited_ < kLookInterval);
  }

  void count_wait(nanoseconds interval) {
    std::unique_lock lock(waits_mutex_);
    const auto waited = std::chrono::duration_cast<milliseconds>(waited_ += interval);
    const bool warns = waited >= warning_, is_late = waited >= deadline_;
    if (warns) warning_ *= 2;
    if (is_late) deadline_ += timeout_;
    lock.unlock();
    const auto exchange = exchange_.lock();
    if (!exchange || !(warns || is_late || waited >= kGrace)) return;
    const std::string missing = exchange->missing_companions(gradient_, *this, waited >= kGrace);
    if (missing.empty()) return;
    const CommunicatorState& ranks = *exchange->communicator_;
    const std::string reason = "gradient " + exchange->plan_->gradients[gradient_].key +
                               " has waited for " + std::to_string(waited.count()) + " ms: rank " +
                               std::to_string(ranks.group->world()) + " has not submitted " +
                               missing + ", which is sent together with it";
    if (warns) ranks.session->engine().logger().warn(reason);
    if (is_late) throw Error(Code::Timeout, reason);
  }

  const std::weak_ptr<const ExchangeState> exchange_;
  const std::size_t gradient_;
  const milliseconds timeout_;
  const bool is_traced_;
  std::mutex waits_mutex_;  // guards all below
  nanoseconds waited_{0};
  milliseconds warning_, deadline_;  ///< the next ones
  bool has_asked_ = false;
};

/// Ends when the works of all its gradients have.
class ExchangeState::BucketWork final : public WorkState {
 public:
  static std::shared_ptr<WorkState> of(Works parts) {
    if (parts.size() == 1) return parts.front();
    const auto bucket = std::make_shared<BucketWork>();
    bucket->parts_ = std::move(parts);
    bucket->pending_ = bucket->parts_.size();
    for (const auto& part : bucket->parts_)
      part->on_complete([bucket](const Status&) { bucket->end_part(); });
    return bucket;
  }

  Stage stage() const noexcept override {
    if (done()) return WorkState::stage();
    return std::ranges::min(parts_ | std::views::transform(&WorkState::stage));
  }
  void wait() override {
    for (const auto& part : parts_) part->wait();
    WorkState::wait_for(nanoseconds::max());
  }
  bool wait_for(nanoseconds timeout) override {
    const auto begin = runtime::Clock::now();
    const auto left = [&] { return timeout - (runtime::Clock::now() - begin); };
    for (const auto& part : parts_)
      if (!part->done() && !part->wait_for(left())) return false;
    return WorkState::wait_for(left());
  }

  /// The works of the gradients are done a little earlier than their callbacks.
  bool look() noexcept override {
    if (!done() && std::ranges::all_of(parts_, &WorkState::done)) end();
    return done();
  }

 private:
  void end_part() {
    if (pending_.fetch_sub(1) == 1) end();
  }
  void end() {
    const auto failed =
        std::ranges::find_if(parts_, [](const auto& part) { return !part->status().is_ok(); });
    complete(failed == parts_.end() ? Status::ok() : (*failed)->status());
  }

  Works parts_;
  std::atomic<std::size_t> pending_{0};
};

std::shared_ptr<WorkState> ExchangeState::make_work(std::size_t gradient) const {
  const Session& session = *communicator_->session;
  return std::make_shared<GradientWork>(weak_from_this(), gradient, session.config(),
                                        session.timeout_of(*communicator_->group));
}

std::shared_ptr<WorkState> ExchangeState::work_of_all(Works parts) {
  return BucketWork::of(std::move(parts));
}

bool ExchangeState::may_lack_companions(std::size_t gradient, const WorkState& work) const {
  if (submitted_count_ == works_.size() || work.done()) return false;
  const auto released = released_.find(gradient);
  return works_[gradient].get() == &work ||
         (released != released_.end() && released->second.get() == &work);
}

bool ExchangeState::send_early(std::size_t gradient, const WorkState& work,
                               bool has_just_begun) const {
  const std::lock_guard lock(mutex_);
  if (!may_lack_companions(gradient, work)) return true;
  if (has_just_begun && submitter_ != std::this_thread::get_id()) return false;
  std::vector<std::uint32_t> incomplete;
  for (const std::uint32_t slice : plan_->gradients[gradient].slices)
    if (std::ranges::any_of(plan_->slices[slice].gradients, [&](auto i) { return !works_[i]; }))
      incomplete.push_back(slice);
  if (!incomplete.empty()) rounds_->ask_to_split(round_, std::move(incomplete));
  return true;
}

std::string ExchangeState::missing_companions(std::size_t gradient, const WorkState& work,
                                              bool may_give_up) const {
  std::unique_lock lock(mutex_);
  if (!may_lack_companions(gradient, work)) return {};
  const std::uint64_t round = round_;
  lock.unlock();
  const Companions companions = rounds_->companions(round, gradient);
  lock.lock();
  if (!may_lack_companions(gradient, work)) return {};
  const auto is_missing = [&](std::size_t i) { return !works_[i]; };
  const std::string needed = plan_->list_keys(companions.inseparable, is_missing);
  const bool is_alone = !has_several_submitters_ && submitter_ == std::this_thread::get_id();
  if (needed.empty() || !may_give_up || !is_alone)
    return plan_->list_keys(companions.all, is_missing);
  plan_->gradients[gradient].refuse(
      " cannot arrive before rank " + std::to_string(communicator_->group->world()) +
          " has submitted " + needed + ". Submit these before you wait, " +
          (plan_->schedule.policy == scheduler::Policy::Dear
               ? "or set TERSUM_POLICY=priority in place of dear"
               : "or set TERSUM_BUCKET_BYTES=1: a gradient leaves ahead of its bucket only if no "
                 "rank has filled that bucket, and payloads do not wait"),
      Code::InvalidState);
}

}  // namespace tersum
