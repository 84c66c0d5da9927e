#include "src/exchange/exchange_rounds.hpp"

#include <algorithm>
#include <iterator>

namespace tersum {

using runtime::Operation;
using runtime::SliceJob;
using runtime::Task;

namespace {

// Slices that start in one turn of the engine: messages and heartbeats must have turns, too.
constexpr int kGrantsPerTurn = 64;

/// tersum-plan reads the backward pass from these.
void trace_made(Trace& trace, const PlannedGradient& gradient) {
  const auto now = runtime::Clock::now();
  trace.span("gradients", "made", "gradient", now, now,
             {gradient.key, -1, static_cast<std::int64_t>(gradient.bytes())});
}

/// To the farthest rank on another host; nothing if the transport knows of none.
std::optional<scheduler::Time> round_trip(transport::Transport& transport,
                                          const runtime::Group& group,
                                          const runtime::HostLayout& hosts) {
  std::optional<double> seconds;
  for (const std::vector<int>& host : hosts.members()) {
    if (&host == &hosts.local()) continue;
    for (const int rank : host) {
      const transport::LinkSpeed speed = transport.speed(group.world(rank));
      if (speed.round_trip_seconds > 0 || speed.bytes_per_second > 0)
        seconds = std::max(seconds.value_or(0), speed.round_trip_seconds);
    }
  }
  if (!seconds) return std::nullopt;
  return std::chrono::duration_cast<scheduler::Time>(std::chrono::duration<double>(*seconds));
}

}  // namespace

/// Tells the rounds what their peers have started and what has failed. Operations are rounds; all
/// slices of a round fail together. Outlived by its owner as far as callbacks go: the engine drops
/// the group before the owner is destroyed. Its next_operation is the first round that is not over.
class ExchangeRounds::RoundGroup final : public runtime::Group {
 public:
  RoundGroup(ExchangeRounds& owner, std::uint32_t id, const Group& parent)
      : Group(id, parent.rank(), parent.members()), owner_(owner) {}

  bool fail_together(const transport::Key& a, const transport::Key& b) const override {
    return a.operation == b.operation;
  }
  bool has_started(const transport::Key& key) const override {
    if (key.operation != owner_.round_) return key.operation < owner_.round_;
    return !owner_.failure_.is_ok() ||
           (key.slice < owner_.slices_.size() && owner_.slices_[key.slice].started);
  }
  /// The gradients of the slice that have not been submitted.
  std::string missing(const transport::Key& key, runtime::CallKind /*kind*/) const override {
    if (has_started(key) || key.slice >= owner_.slices_.size()) return {};
    const bool later = key.operation > owner_.round_;
    const std::string keys = owner_.plan_->list_keys(
        owner_.planned(key.slice).gradients,
        [&](std::size_t gradient) { return later || !owner_.gradients_[gradient].submitted; });
    return keys.empty() ? keys : "has not submitted " + keys;
  }
  void on_early(const transport::Key& key, int sender) override {
    if (owner_.may_overdraw_for(sender)) owner_.on_arrival(key.operation, key.slice);
  }
  void on_letter(int member, std::string text) override { owner_.on_letter(member, text); }
  void on_operation_failed(const transport::Key& key, const Status& status) override {
    owner_.fail_round(key.operation == runtime::kWholeGroup ? owner_.round_ : key.operation,
                      status);
  }

 private:
  ExchangeRounds& owner_;
};

ExchangeRounds::ExchangeRounds(std::shared_ptr<CommunicatorState> communicator,
                               std::shared_ptr<const ExchangePlan> plan,
                               std::shared_ptr<ExchangeMemory> memory, std::uint32_t id)
    : communicator_(std::move(communicator)),
      plan_(std::move(plan)),
      memory_(std::move(memory)),
      group_(std::make_shared<RoundGroup>(*this, id, *communicator_->group)),
      scheduler_(plan_->schedule),
      link_credit_(plan_->link_credit),
      gradients_(plan_->gradients.size()),
      singles_(singles_of(*plan_)),
      slices_(plan_->slices.size() + singles_.size()) {}

// ---- any thread ----

void ExchangeRounds::open() {
  communicator_->session->run_on_engine([this] {
    begin_round(0, 0);
    engine().add_group(group_);
    if (!plan_->has_owners) return;
    auto& shared = communicator_->group->shared_credit;
    if (!shared) shared = std::make_shared<scheduler::SharedCredit>();
    scheduler_.share_credit(shared, [this] { pump_later(); });
  });
}

void ExchangeRounds::close() noexcept {
  communicator_->session->run_on_engine([this] {
    scheduler_.share_credit(nullptr, {});
    engine().remove_group(group_->id(), "has destroyed the gradient exchange");
    if (memory_->device() != nullptr) memory_->device()->abort();
  });
}

void ExchangeRounds::begin(std::uint64_t round) {
  engine().submit(runtime::make_command([self = shared_from_this(), round] {
    self->wanted_round_ = round;
    self->advance();
  }));
}

void ExchangeRounds::submit(std::uint64_t round, std::vector<HandedOver> bucket, Stream stream) {
  const bool on_device =
      !bucket.front().skipped && plan_->gradients[bucket.front().gradient].on_device();
  auto take = [self = shared_from_this(), round, bucket = std::move(bucket)](
                  const Status& ready) mutable { self->take(round, std::move(bucket), ready); };
  when_ready(on_device, stream, std::move(take));
}

void ExchangeRounds::abandon(const Status& status) {
  communicator_->session->run_on_engine([&] { fail_all_ranks(status); });
}

std::pair<std::uint64_t, std::uint64_t> ExchangeRounds::restart() {
  communicator_->session->run_on_engine([this] {
    memory_->end_step(false);
    wanted_round_ = round_ + 1;
    begin_round(wanted_round_, step_);
  });
  return {round_, step_};
}

void ExchangeRounds::settle() {
  communicator_->session->run_on_engine([] {});
}

void ExchangeRounds::change_step(std::uint64_t step) {
  engine().submit(runtime::make_command([self = shared_from_this(), step] { self->step_ = step; }));
}

void ExchangeRounds::count(ExchangeStatistics& statistics) const noexcept {
  statistics.sent_bytes = group_->sent_bytes.load();
  statistics.link_sent_bytes = group_->link_sent_bytes.load();
  statistics.slices = slice_count_.load();
  statistics.overdrawn_slices = overdrawn_count_.load();
}

// ---- the engine's thread ----

void ExchangeRounds::begin_round(std::uint64_t round, std::uint64_t step) {
  if (round != round_) engine().forget(group_->id(), round_);
  std::erase_if(group_->doomed, [&](const auto& entry) { return entry.first.operation < round; });
  group_->next_operation = round_ = round;
  step_ = step;
  failure_ = Status::ok();
  finite_ = true;
  scheduler_.reset();
  if (link_credit_) link_credit_->begin_round();
  link_bytes_before_ = group_->link_sent_bytes;
  slices_to_end_ = first_halves_to_end_ = plan_->slices.size();
  for (std::uint32_t s = 0; s < slices_.size(); ++s)
    slices_[s] = {.gradients_to_come = planned(s).gradients.size()};
  for (std::size_t g = 0; g < gradients_.size(); ++g) {
    gradients_[g] = {};
    gradients_[g].slices_to_deliver = gradients_[g].slices_to_end =
        plan_->gradients[g].slices.size();
  }
  begin_waiting_round();
  if (auto early = early_slices_.extract(round); !early.empty())
    for (std::uint32_t slice : early.mapped()) scheduler_.on_arrival(slice);
  if (auto doomed = doomed_rounds_.extract(round); !doomed.empty())
    fail_round(round, doomed.mapped());
  count_early_votes();
}

/// Goes on to where the callers are, as far as rounds have ended.
void ExchangeRounds::advance() {
  while (round_ < wanted_round_ && slices_to_end_ == 0) {
    memory_->end_step(finite_);
    begin_round(round_ + 1, step_ + 1);
    if (auto waiting = later_.extract(round_); !waiting.empty())
      take(round_, std::move(waiting.mapped()), Status::ok());
  }
}

void ExchangeRounds::take(std::uint64_t round, std::vector<HandedOver> bucket,
                          const Status& ready) {
  if (!ready.is_ok()) fail_all_ranks(ready);
  const Status failure = group_->failure().is_ok() ? failure_ : group_->failure();
  if (round > round_ && failure.is_ok()) {
    auto& waiting = later_[round];
    std::ranges::move(bucket, std::back_inserter(waiting));
    return;
  }
  for (HandedOver& given : bucket) {
    GradientTrack& track = gradients_[given.gradient];
    if (round == round_) track.submitted = true;
    if (!failure.is_ok()) {
      given.work->complete(failure);
      continue;
    }
    if (engine().tracing() && !given.skipped)
      trace_made(engine().trace(), plan_->gradients[given.gradient]);
    track.data = given.data;
    track.skipped = given.skipped;
    track.work = std::move(given.work);
    for (std::uint32_t slice : plan_->gradients[given.gradient].slices)
      on_gradient(slice, given.gradient);
  }
  pump();
}

void ExchangeRounds::on_ready(std::uint32_t slice) {
  set_stage(slice, Stage::Ready);
  slices_[slice].ready = runtime::Clock::now();
  enqueue(slice);
}

void ExchangeRounds::enqueue(std::uint32_t slice) {
  scheduler_.on_ready(slice, planned(slice).turn, planned(slice).charge);
}

void ExchangeRounds::pump_later() {
  engine().submit(runtime::make_command([self = shared_from_this()] { self->pump(); }));
}

void ExchangeRounds::pump() {
  if (granting_) return;  // a slice that ends at once comes here from start_slice() below
  granting_ = true;
  for (int granted = 0; granted < kGrantsPerTurn; ++granted) {
    const auto grant = failure_.is_ok() ? scheduler_.next() : std::nullopt;
    if (!grant) {
      granting_ = false;
      return;
    }
    slices_[grant->slice].has_credit = true;
    if (grant->overdrawn) overdrawn_count_.fetch_add(1, std::memory_order_relaxed);
    if (link_credit_) {
      slices_[grant->slice].granted = runtime::Clock::now();
      link_credit_->on_start(slices_[grant->slice].granted.time_since_epoch());
    }
    if (const auto second_half = slices_[grant->slice].second_half)
      second_half->happen();
    else
      start_slice(grant->slice);
  }
  engine().submit(runtime::make_command([self = shared_from_this()] {
    self->granting_ = false;
    self->pump();
  }));
}

void ExchangeRounds::give_credit_back(std::uint32_t slice) {
  if (!std::exchange(slices_[slice].has_credit, false)) return;
  scheduler_.on_done(slice);
  if (!link_credit_) return;
  const auto now = runtime::Clock::now();
  SliceTrack& track = slices_[slice];
  link_credit_->on_done(now.time_since_epoch(), planned(slice).charge,
                        now - track.granted - std::exchange(track.message_time, {}));
}

/// When all slices of a round have ended. Each rank decides alone: any credit gives the same bits.
void ExchangeRounds::fit_credit() {
  const runtime::HostLayout& hosts = plan_->hosts;
  if (!round_trip_) round_trip_ = round_trip(engine().transport(), *group_, hosts);
  const std::size_t before = link_credit_->bytes();
  const std::uint64_t sent = group_->link_sent_bytes - link_bytes_before_;
  link_credit_->end_round({sent * hosts.local().size(), round_trip_});
  if (link_credit_->bytes() == before) return;
  scheduler_.set_credit(link_credit_->bytes());
  engine().logger().debug("a gradient exchange has a credit of " +
                          std::to_string(link_credit_->bytes()) + " bytes now");
}

/// Without the gradients that are skipped, and for a single without the others of its slice.
std::shared_ptr<SliceJob> ExchangeRounds::job_of(std::uint32_t slice) const {
  auto job = memory_->make_job(whole_of(slice), step_);
  job->leave_out([&](std::size_t gradient) {
    return gradients_[gradient].skipped ||
           (slice != job->slice && gradient != planned(slice).gradients.front());
  });
  if (job->parts.empty()) job->device = nullptr;  // the ranks only compare what they have skipped
  for (runtime::SlicePart& part : job->parts) {
    std::byte* const data = static_cast<std::byte*>(gradients_[part.gradient].data) +
                            part.offset * element_bytes(job->dtype);
    part.data = data;
    if (part.result == nullptr) part.result = data;
  }
  return job;
}

void ExchangeRounds::start_slice(std::uint32_t slice) {
  slices_[slice].started = true;
  slice_count_.fetch_add(1, std::memory_order_relaxed);
  auto job = job_of(slice);
  if (plan_->schedule.policy == scheduler::Policy::Dear && job->device == nullptr)
    job->halfway = [this, slice](Operation& op) { return halfway(op, slice); };
  std::uint64_t detail = runtime::mix(plan_->hash, slice);
  const auto is_skipped = [&](std::size_t gradient) { return gradients_[gradient].skipped; };
  if (std::ranges::any_of(planned(slice).gradients, is_skipped))
    for (const runtime::SlicePart& part : job->parts) detail = runtime::mix(detail, part.gradient);
  const runtime::Signature signature{.kind = runtime::CallKind::ExchangeSlice,
                                     .dtype = job->dtype,
                                     .op = job->op,
                                     .count = job->count(),
                                     .detail = detail,
                                     .step = step_};
  for (std::size_t gradient : planned(slice).gradients) ++gradients_[gradient].slices_in_flight;
  auto operation = std::make_shared<Operation>(
      engine(), group_, signature, std::make_shared<WorkState>(),
      communicator_->session->timeout_of(*communicator_->group),
      [self = shared_from_this(), slice, job](auto& op) { return self->run_slice(op, slice, job); });
  if (waiting_) let_wait(*job, *operation);
  operation->trace_label = planned(slice).keys;
  if (link_credit_) operation->message_time = &slices_[slice].message_time;
  operation->note("waiting for a grant", slices_[slice].ready);
  operation->on_stage = [this, slice](Stage stage) { set_stage(slice, stage); };
  operation->on_end = [self = shared_from_this(), slice](const Status& status) {
    self->on_slice_end(slice, status);
  };
  engine().start(std::move(operation), round_, slice);
}

void ExchangeRounds::set_stage(std::uint32_t slice, Stage stage) noexcept {
  for (std::size_t gradient : planned(slice).gradients)
    if (const auto& work = gradients_[gradient].work) work->set_stage(stage);
}

Task<> ExchangeRounds::run_slice(Operation& op, std::uint32_t slice, std::shared_ptr<SliceJob> job) {
  op.set_stage(Stage::Granted);
  const bool gets_result = job->gives_result_to(op.rank());
  if (job->device == nullptr && !plan_->in_place && gets_result) {
    if (job->is_one_sum())  // which saves a pass over memory, and restores by itself if it fails
      job->backup = memory_->backup(job->parts[0]).data();
    else
      co_await back_up(op, *job);
  }
  Task<std::optional<bool>> exchange = exchange_slice(op, *job);
  const std::optional<bool> seen = co_await exchange;
  if (job->backup != nullptr) gradients_[job->parts[0].gradient].backed_up.push_back(job->parts[0]);
  if (plan_->has_state && job->device == nullptr) {
    Task<bool> look = all_finite(op, *job, seen);
    const bool finite = co_await look;
    finite_ = finite_ && finite;
  }
  if (gets_result && (job->device != nullptr || plan_->has_state)) co_await deliver(op, slice, *job);
  if (plan_->has_state && job->device != nullptr && job->owner != SliceJob::kAll) {
    Task<bool> verdict = all_finite(op, *job, finite_);
    const bool finite = co_await verdict;
    finite_ = finite_ && finite;
  }
}

/// Gives the slice's credit back, and waits for its second grant.
Task<> ExchangeRounds::halfway(Operation& op, std::uint32_t slice) {
  if (!failure_.is_ok()) throw Error(failure_);
  const auto grant = slices_[slice].second_half = std::make_shared<runtime::ExternalEvent>();
  give_credit_back(slice);
  end_first_half();
  pump_later();
  op.note("waiting for a grant");
  auto granted = grant->in(op);
  co_await granted;
}

/// All ranks queue all second halves at once, so they start them in the same order.
void ExchangeRounds::end_first_half() {
  if (--first_halves_to_end_ > 0) return;
  for (std::uint32_t slice = 0; slice < slices_.size(); ++slice)
    if (slices_[slice].second_half) enqueue(slice);
}

void ExchangeRounds::on_slice_end(std::uint32_t slice, const Status& status) {
  const auto& gradients = planned(slice).gradients;
  for (std::size_t gradient : gradients) {
    --gradients_[gradient].slices_in_flight;
    if (status.is_ok()) --gradients_[gradient].slices_to_end;
  }
  if (!status.is_ok()) {
    fail_round(round_, status);
  } else if (failure_.is_ok()) {
    give_credit_back(slice);
    if (waiting_) on_waiting_slice_end(slice);
    if (!slices_[slice].second_half) end_first_half();
    if (link_credit_ && slices_to_end_ == 1) fit_credit();
  }
  const bool is_last = status.is_ok() && --slices_to_end_ == 0;
  if (is_last) group_->next_operation = round_ + 1;
  if (is_last && plan_->counts_steps) {
    // Where hosts have several ranks, what these hand each other is dense, and costs next to nothing.
    const runtime::HostLayout& hosts = plan_->hosts;
    const std::uint64_t sent = hosts.is_nested() ? group_->link_sent_bytes : group_->sent_bytes;
    std::uint64_t dense = plan_->dense_bytes_per_step;
    if (hosts.is_nested())
      dense = dense * static_cast<std::uint64_t>(hosts.hosts() - 1) /
              static_cast<std::uint64_t>(hosts.ranks() - 1);
    engine().counters().count_exchange(step_ + 1, sent - std::exchange(counted_bytes_, sent),
                                       dense);
  }
  for (std::size_t gradient : gradients) complete_if_ended(gradients_[gradient]);
  advance();
  pump();
}

void ExchangeRounds::on_arrival(std::uint64_t round, std::uint32_t slice) {
  if (slice >= slices_.size() || round < round_) return;  // its signature will say what is wrong
  if (round > round_) {
    early_slices_[round].insert(slice);
  } else if (failure_.is_ok()) {
    scheduler_.on_arrival(slice);
    // The grant may start messages: not from inside the transport's callback.
    pump_later();
  }
}

void ExchangeRounds::fail_round(std::uint64_t round, const Status& status) {
  if (round != runtime::kWholeGroup && round > round_) {
    doomed_rounds_.emplace(round, status);
    return;
  }
  if (round < round_ || !failure_.is_ok() || slices_to_end_ == 0) return;
  failure_ = status;
  group_->next_operation = round_ + 1;
  if (memory_->device() != nullptr) memory_->device()->abort();
  scheduler_.reset();
  engine().forget(group_->id(), round_);
  for (const SliceTrack& slice : slices_)
    if (slice.second_half)
      engine().submit(
          runtime::make_command([grant = slice.second_half, status] { grant->happen(status); }));
  for (auto& track : gradients_) {
    if (!track.work) continue;
    track.failure = status;
    complete_if_ended(track);
  }
  for (const auto& [later, bucket] : std::exchange(later_, {}))
    for (const HandedOver& given : bucket) given.work->complete(status);
}

/// A gradient's work ends when all its slices have, or, in a failed round, when none holds its
/// memory any more.
void ExchangeRounds::complete_if_ended(GradientTrack& track) {
  if (!track.work || track.slices_in_flight > 0) return;
  if (track.failure.is_ok() && (track.slices_to_end > 0 || awaits_bucket(track))) return;
  if (track.slices_to_end > 0 && !process::exits())  // else the memory may be gone
    for (const runtime::SlicePart& part : track.backed_up)
      std::ranges::copy(memory_->backup(part), part.result);
  auto work = std::exchange(track.work, nullptr);
  work->complete(track.slices_to_end == 0 ? Status::ok() : track.failure);
}

}  // namespace tersum
