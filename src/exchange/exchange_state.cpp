#include "src/exchange/exchange_state.hpp"

#include <algorithm>
#include <exception>
#include <iterator>
#include <ranges>

#include "src/exchange/slice_codec.hpp"

namespace tersum {

namespace {

/// For works that are sure to end, so that nothing is asked for or thrown.
void wait_for_end(const std::vector<std::shared_ptr<WorkState>>& works) {
  for (const auto& work : works) work->WorkState::wait_for(std::chrono::nanoseconds::max());
}

bool all_done(const std::vector<std::shared_ptr<WorkState>>& works) {
  return std::ranges::all_of(works, [](const auto& work) { return work->done(); });
}

/// Error InvalidState in a completion callback if one of them is pending.
void require_may_wait(const std::vector<std::shared_ptr<WorkState>>& works, const char* call) {
  if (!all_done(works)) runtime::Engine::require_may_block(call);
}

using Jobs = std::vector<std::shared_ptr<const runtime::SliceJob>>;

/// Returns the slices on a GPU that are dense in the first steps, as they are then.
Jobs warmup_jobs(const ExchangePlan& plan, const ExchangeMemory& memory) {
  Jobs jobs;
  for (std::uint32_t slice = 0; slice < plan.slices.size(); ++slice) {
    const PlannedGradient& first = plan.gradients[plan.slices[slice].gradients.front()];
    if (first.on_device() && first.method->traits().dense_steps > 0)
      jobs.push_back(memory.make_job(slice, 0));
  }
  return jobs;
}

/// Compares the plans of all ranks. Error Mismatch says where they differ, on all ranks alike.
/// Returns an id for the exchange's own group. Collective, blocks. `lack`: this rank's Error
/// OutOfMemory, or null. It is thrown here, and the other ranks then throw one too.
std::uint32_t agree(Communicator communicator, const ExchangePlan& plan,
                    const std::exception_ptr& lack) {
  struct Entry {
    std::uint64_t hash, id, residuals_by_host, relay_sums, sums_on_gpus, lacks_memory;
  };
  const Session& session = *communicator.state()->session;
  Entry mine{plan.hash, 0, plan.residuals_by_host, plan.relay_sums, plan.sums_on_gpus, bool(lack)};
  session.run_on_engine([&] { mine.id = session.engine().new_group_id(); });
  std::vector<Entry> all(static_cast<std::size_t>(communicator.size()));
  communicator.all_gather(&mine, all.data(), sizeof(Entry), DType::UInt8).wait();
  if (lack) std::rethrow_exception(lack);
  if (std::ranges::any_of(all, &Entry::lacks_memory))
    throw Error(Code::OutOfMemory, "another rank lacks memory for its exchange; it says why");
  const auto other =
      std::ranges::find_if(all, [&](const Entry& entry) { return entry.hash != all.front().hash; });
  if (other != all.end()) {
    // The two descriptions go to everybody, so that all say the same.
    const auto text_of = [&](int rank) {
      std::string text = communicator.rank() == rank ? plan.description : std::string();
      std::uint64_t bytes = text.size();
      communicator.broadcast(&bytes, sizeof(bytes), DType::UInt8, rank).wait();
      text.resize(bytes);
      communicator.broadcast(text.data(), bytes, DType::UInt8, rank).wait();
      return text;
    };
    const int rank = static_cast<int>(other - all.begin());
    const std::string first = text_of(0), second = text_of(rank);
    throw Error(Code::Mismatch, "the gradient exchange differs between rank 0 (mine) and rank " +
                                    std::to_string(rank) +
                                    " (theirs): " + scheduler::first_difference(first, second));
  }
  const auto require_equal = [&](std::uint64_t Entry::*option, const std::string& name) {
    if (std::ranges::count(all, mine.*option, option) == std::ssize(all)) return;
    throw Error(Code::Mismatch, "the gradient exchange differs between the ranks: set " + name +
                                    " on all of them, or on none");
  };
  require_equal(&Entry::residuals_by_host, "residuals_by_host");
  require_equal(&Entry::relay_sums, "relay_sums");
  require_equal(&Entry::sums_on_gpus, "sums_on_gpus");
  if (all.front().id == 0)
    throw Error(Code::Unsupported,
                "rank " + std::to_string(communicator.state()->group->world(0)) +
                    " has been the first of too many groups: make fewer exchanges");
  return static_cast<std::uint32_t>(all.front().id);
}

runtime::DeviceGradients::Needs needs_of(const ExchangePlan& plan) {
  runtime::DeviceGradients::Needs needs{.looks_at_results = plan.has_state,
                                        .credit_bytes = plan.schedule.credit_bytes};
  for (const PlannedGradient& gradient : plan.gradients) {
    if (!gradient.on_device()) continue;
    needs.all_reduces = needs.all_reduces || !gradient.owner;
    needs.host_sums = needs.host_sums || (plan.may_go_by_host(gradient) &&
                                          (!gradient.owner || plan.is_summed_for_owner(gradient)));
  }
  return needs;
}

}  // namespace

ExchangeState::ExchangeState(std::shared_ptr<CommunicatorState> communicator,
                             std::shared_ptr<const ExchangePlan> plan,
                             std::shared_ptr<ExchangeMemory> memory, std::uint32_t id)
    : communicator_(std::move(communicator)),
      plan_(std::move(plan)),
      memory_(std::move(memory)),
      rounds_(std::make_shared<ExchangeRounds>(communicator_, plan_, memory_, id)),
      works_(plan_->gradients.size()) {}

std::shared_ptr<ExchangeState> ExchangeState::open_plan(const Communicator& communicator,
                                                        const std::shared_ptr<ExchangePlan>& plan,
                                                        bool ranks_keep_state,
                                                        std::exception_ptr lack) {
  const auto& members = communicator.state();
  std::shared_ptr<ExchangeMemory> memory;
  try {
    if (!lack) memory = std::make_shared<ExchangeMemory>(*members, plan);
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
    lack = std::current_exception();
  }
  const std::uint32_t id = agree(communicator, *plan, lack);
  runtime::DeviceGradients* const device = memory->device();
  const bool gpus_add_up = device != nullptr && device->connect(plan->hosts, needs_of(*plan));
  plan->choose_paths(gpus_add_up && !(ranks_keep_state && plan->has_state));
  const std::shared_ptr<ExchangeState> state(new ExchangeState(members, plan, memory, id));
  state->rounds_->open();
  // A vote on a split would be lost at a rank that has not opened the exchange yet.
  if (std::ranges::any_of(plan->slices, [](const auto& one) { return one.gradients.size() > 1; }))
    Communicator(communicator).barrier().wait();
  runtime::Engine& engine = members->session->engine();
  state->sampler_ = QualitySampler::make(*plan, *memory, engine.counters().quality,
                                         !members->session->config().metrics.empty(),
                                         communicator.rank() == 0 ? &engine.logger() : nullptr);
  Jobs jobs;
  for (std::uint32_t slice = 0; slice < plan->slices.size(); ++slice)
    jobs.push_back(memory->make_job(slice, ExchangeMemory::kAfterWarmup));
  if (communicator.rank() == 0) log_notes(*plan, jobs, engine.logger());
  std::erase_if(jobs, [](const auto& job) { return job->device == nullptr; });
  if (device != nullptr)
    device->prepare(jobs, warmup_jobs(*plan, *memory), plan->schedule.credit_bytes);
  return state;
}

void ExchangeState::close() noexcept {
  const Session& session = *communicator_->session;
  if (!session.usable()) {  // its engine does not hear of it, so all stays as it is
    if (auto self = weak_from_this().lock()) process::keep(std::move(self));
    return;
  }
  rounds_->close();
  if (session.engine().on_engine_thread()) return;  // in a callback: nothing may block
  wait_for_end(submitted());
}

void ExchangeState::trace(const char* call, std::span<const Submission> gradients,
                          runtime::Clock::time_point begin) const {
  Trace& trace = communicator_->session->trace();
  if (!trace.enabled()) return;
  const auto end = runtime::Clock::now();
  trace.span("program", call, "program", begin, end,
             {plan_->list_keys(gradients | std::views::transform(&Submission::gradient),
                               [](std::size_t) { return true; })});
}

void ExchangeState::check(const Submission& given, Stream stream) const {
  const PlannedGradient& gradient = plan_->gradient(given.gradient);
  if (given.data == nullptr && gradient.count > 0) gradient.refuse(": data is null");
  if (reinterpret_cast<std::uintptr_t>(given.data) % element_bytes(gradient.dtype) != 0)
    gradient.refuse(": data is not aligned to " + std::string(to_string(gradient.dtype)));
  if (gradient.on_device()) {
    if (gradient.count > 0) memory_->device()->check_memory(given.data, "gradient " + gradient.key);
  } else if (stream.handle != nullptr) {
    gradient.refuse(
        " is in host memory, which has no stream; if it is on a device, register it so "
        "(Gradient::memory)");
  } else if (runtime::is_device_memory(given.data)) {
    gradient.refuse(
        " was registered in host memory, but data is in device memory (Gradient::memory)");
  }
}

Work ExchangeState::submit(std::span<const Submission> bucket, Stream stream) {
  const auto begin = runtime::Clock::now();
  if (bucket.empty()) throw Error(Code::InvalidArgument, "submit: the bucket has no gradient");
  for (const Submission& given : bucket) {
    check(given, stream);
    if (const auto& gradient = plan_->gradients[given.gradient];
        gradient.memory != plan_->gradients[bucket[0].gradient].memory)
      gradient.refuse(" and " + plan_->gradients[bucket[0].gradient].key +
                      " are not both in host memory or on the GPU: submit them apart");
  }
  std::unique_lock lock(mutex_);
  if (submitted_count_ == works_.size()) {
    for (const auto& work : works_)
      if (Status status = work->status(); !status.is_ok())
        throw Error(Status(Code::InvalidState,
                           "the step has failed (" + status.message() +
                               "): call rollback() before the next submit",
                           {}, status.rank()));
    begin_next_step();
  }
  if (sampler_ && submitted_count_ == 0 && sampler_->has_samples(round_) && all_done(earlier_) &&
      !runtime::Engine::on_any_engine_thread()) {
    const bool with_residuals = sampler_->wants_residuals();
    if (with_residuals) {  // Committed states stay as they are until this bucket is exchanged.
      lock.unlock();
      rounds_->settle();
      lock.lock();
    }
    if (sampler_->has_samples(round_)) sampler_->evaluate(with_residuals);
  }
  Works works;
  std::vector<HandedOver> handed_over;
  works.reserve(bucket.size());
  handed_over.reserve(bucket.size());
  try {
    for (const auto& [gradient, data] : bucket) {
      if (works_[gradient])
        plan_->gradients[gradient].refuse(
            " has been submitted in this step already; " + what_is_missing(), Code::InvalidState);
      works_[gradient] = works.emplace_back(make_work(gradient));
      handed_over.push_back({gradient, data, false, works.back()});
    }
    if (sampler_) sampler_->take(round_, bucket, stream);
    rounds_->submit(round_, std::move(handed_over), stream);
  } catch (...) {
    for (const Submission& given : bucket.first(works.size())) works_[given.gradient] = nullptr;
    throw;
  }
  submitted_count_ += works.size();
  const auto before = std::exchange(submitter_, std::this_thread::get_id());
  if (before != std::thread::id() && before != submitter_) has_several_submitters_ = true;
  trace("submit", bucket, begin);
  return Work(work_of_all(std::move(works)));
}

void ExchangeState::skip_rest() {
  std::lock_guard lock(mutex_);
  std::vector<HandedOver> rest;
  for (std::size_t gradient = 0; gradient < works_.size(); ++gradient)
    if (!works_[gradient]) rest.push_back({gradient, nullptr, true, make_work(gradient)});
  if (rest.empty()) return;
  for (const HandedOver& skipped : rest) works_[skipped.gradient] = skipped.work;
  submitted_count_ = works_.size();
  rounds_->submit(round_, std::move(rest), {});
}

std::string ExchangeState::what_is_missing() const {
  const std::string keys = plan_->list_keys(std::views::iota(std::size_t{0}, works_.size()),
                                            [&](std::size_t i) { return !works_[i]; });
  return keys.empty() ? "some are still on their way: wait for them first"
                      : "not submitted yet: " + keys;
}

void ExchangeState::wait(std::size_t index) {
  const PlannedGradient& gradient = plan_->gradient(index);
  std::unique_lock lock(mutex_);
  auto work = works_[index];
  lock.unlock();
  if (!work) gradient.refuse(" has not been submitted in this step", Code::InvalidState);
  Work(std::move(work)).wait();
}

ExchangeState::Works ExchangeState::submitted() const {
  const std::lock_guard lock(mutex_);
  Works works = earlier_;
  std::ranges::copy_if(works_, std::back_inserter(works), [](const auto& work) { return !!work; });
  return works;
}

void ExchangeState::wait_all() {
  const Works pending = submitted();
  require_may_wait(pending, "a wait for gradients");
  for (const auto& work : pending) work->wait();
  for (const auto& work : pending)
    if (Status status = work->status(); !status.is_ok()) throw Error(status);
}

bool ExchangeState::all_submitted_and_done() const {
  return submitted_count_ == works_.size() && all_done(works_);
}

void ExchangeState::commit() {
  {
    std::lock_guard lock(mutex_);
    if (submitted_count_ == 0) return;
    if (submitted_count_ < works_.size())
      throw Error(Code::InvalidState, "commit: the step is not complete; " + what_is_missing() +
                                          " (skip_rest() is for those without values)");
  }
  wait_all();
  std::lock_guard lock(mutex_);
  begin_next_step();
}

void ExchangeState::abandon() {
  std::unique_lock lock(mutex_);
  const Works earlier = earlier_;
  lock.unlock();
  const Works pending = submitted();
  require_may_wait(pending, "rollback()");
  // Steps before this one are to be kept, unless they fail.
  wait_for_end(earlier);
  if (pending.size() < earlier.size() + works_.size() || !all_done(pending))
    rounds_->abandon(Status(Code::Aborted, "rank " + std::to_string(communicator_->group->world()) +
                                               " has rolled the step back"));
  wait_for_end(pending);
}

void ExchangeState::keep_abandoned_step() {
  communicator_->session->run_on_engine([this] { memory_->end_step(true); });
}

void ExchangeState::set_step(std::uint64_t step) {
  const std::lock_guard lock(mutex_);
  require_between_steps("set_step");
  step_ = step;
  rounds_->change_step(step);
}

void ExchangeState::rollback() {
  abandon();
  if (memory_->device() != nullptr && communicator_->group->failure().is_ok())
    memory_->device()->recover();
  const auto [round, step] = rounds_->restart();
  const std::lock_guard lock(mutex_);
  std::ranges::fill(works_, nullptr);
  earlier_.clear();
  released_.clear();
  submitted_count_ = 0;
  committed_steps_ -= step_ - step;  // the step before has failed, too
  round_ = round;
  step_ = step;
}

void ExchangeState::begin_next_step() {
  std::erase_if(earlier_, [](const auto& work) { return work->done(); });
  std::ranges::copy_if(works_, std::back_inserter(earlier_),
                       [](const auto& work) { return !work->done(); });
  std::ranges::fill(works_, nullptr);
  released_.clear();
  submitted_count_ = 0;
  ++step_;
  ++committed_steps_;
  scale_ = 1;
  rounds_->begin(++round_);
}

std::optional<std::uint64_t> ExchangeState::steps_before_next() const {
  const std::lock_guard lock(mutex_);
  if (submitted_count_ == 0) return committed_steps_;
  if (submitted_count_ == works_.size()) return committed_steps_ + 1;
  return std::nullopt;
}

bool ExchangeState::has_all_gradients() const {
  const std::lock_guard lock(mutex_);
  return submitted_count_ == works_.size();
}

runtime::Velocities& ExchangeState::velocities() {
  rounds_->settle();
  return memory_->velocities();
}

ExchangeStatistics ExchangeState::statistics() const {
  std::lock_guard lock(mutex_);
  ExchangeStatistics statistics;
  statistics.steps = committed_steps_ + (all_submitted_and_done() ? 1 : 0);
  statistics.dense_bytes = plan_->dense_bytes_per_step * statistics.steps;
  rounds_->count(statistics);
  return statistics;
}

}  // namespace tersum
