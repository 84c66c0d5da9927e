#include "src/elastic/job.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "src/base/process.hpp"
#include "src/collectives/device_collectives.hpp"

namespace tersum::elastic {
namespace {

using namespace std::chrono_literals;

constexpr auto kStandInLook = 5ms;
// So many results wait for the program, and more while they fit into the bytes.
constexpr std::size_t kFewResults = 4, kMostResults = 10'000, kMostBytes = std::size_t{2} << 30;

}  // namespace

/// The program's right to use the member.
class Job::Turn {
 public:
  /// Waits for the stand-in; or, `unless_missed`, until there is a step that the program has missed.
  explicit Turn(Job& job, bool unless_missed = true) : job_(job) {
    std::unique_lock lock(job.mutex_);
    const auto has_missed = [&] { return unless_missed && !job.missed_.empty(); };
    job.changed_.wait(lock, [&] { return !job.is_taken_ || has_missed(); });
    if (has_missed()) {
      missed_ = &job.missed_.front();
    } else {
      job.is_taken_ = true;
    }
  }
  ~Turn() {
    const std::lock_guard lock(job_.mutex_);
    if (missed_ == nullptr) job_.is_taken_ = false;
  }
  Turn(const Turn&) = delete;
  Turn& operator=(const Turn&) = delete;

  /// If there is one, the member is not the program's.
  const Missed* missed() const noexcept { return missed_; }

 private:
  Job& job_;
  const Missed* missed_ = nullptr;
};

Job::Job(ElasticOptions options, const Communicator& team, const Config& config)
    : member_(std::move(options), team, config), generation_(process::generation()) {}

Job::~Job() {
  if (stand_in_.joinable()) member_.abort();
  end_stand_in();
}

void Job::require_own_process() const {
  if (generation_ != process::generation())
    throw Error(Code::InvalidState, "this process was forked from a rank of the elastic job");
}

std::size_t Job::add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options) {
  require_own_process();
  if (has_started_)
    throw Error(Code::InvalidState, "declare all gradients before the elastic job's first step");
  const std::size_t exchange = member_.add_exchange(gradients, options);
  runtime::Velocities& velocities = velocities_.emplace_back();
  for (std::size_t g = 0; g < gradients.size(); ++g) {
    if (gradients[g].count == 0) gradients[g].memory = MemoryType::Host;
    velocities.add(gradients[g], momentum(exchange, g));
  }
  factors_.push_back(1);
  return exchange;
}

ExchangeStatistics Job::statistics(std::optional<std::size_t> exchange) const {
  const std::lock_guard lock(mutex_);
  const std::vector<ExchangeStatistics> all = is_taken_ ? statistics_ : member_.statistics();
  ExchangeStatistics sum;
  for (std::size_t e = 0; e < all.size(); ++e)
    if (exchange.value_or(e) == e) sum += all[e];
  return sum;
}

void Job::scale_residuals(std::size_t exchange, double factor) {
  require_own_process();
  if (exchange >= factors_.size() || !(factor > 0) || !std::isfinite(factor)) {
    throw Error(Code::InvalidArgument,
                "scale_residuals needs an exchange of add_exchange(), and a positive factor");
  }
  velocities_[exchange].scale(factor);
  const std::lock_guard lock(mutex_);
  factors_[exchange] *= factor;
}

runtime::Velocities& Job::velocities(std::size_t exchange) {
  if (exchange < velocities_.size()) return velocities_[exchange];
  throw Error(Code::InvalidArgument, "velocities need an exchange of add_exchange()");
}

void Job::apply_factor(std::size_t exchange) {
  std::unique_lock lock(mutex_);
  const double factor = std::exchange(factors_[exchange], 1);
  lock.unlock();
  if (factor != 1) member_.scale_residuals(exchange, factor);
}

// ---- between steps ----

ElasticStep Job::begin_step() {
  require_own_process();
  if (member_.exchanges() == 0)
    throw Error(Code::InvalidState, "begin_step: declare gradients with add_exchange() first");
  finished_.reset();
  if (!std::exchange(has_started_, true) && member_.options().hash)
    stand_in_ = std::thread([this] { stand_in(); });
  for (;; await_state()) {
    const Turn turn(*this);
    if (turn.missed() != nullptr) return turn.missed()->begun;
    ElasticStep step = member_.begin_step();
    if (!member_.awaits_state()) return step;
  }
}

/// Returns when the program has it, or when this rank must join anew.
void Job::await_state() {
  const auto set_loading = [this](bool is_loading, bool forgets) {
    const std::lock_guard lock(mutex_);
    is_loading_ = is_loading;
    if (forgets) missed_.clear(), missed_bytes_ = 0;
    changed_.notify_all();
  };
  set_loading(true, false);
  try {
    std::optional<std::vector<std::byte>> state;
    for (; !state; std::this_thread::sleep_for(kStandInLook)) {
      const Turn turn(*this, false);
      state = member_.take_state();
      if (!state && !member_.awaits_state()) return set_loading(false, true);
    }
    member_.options().load(*state);
  } catch (...) {
    end_stand_in();
    set_loading(false, true);
    member_.fail();
  }
  set_loading(false, false);
}

void Job::require_between_steps(const char* call) const {
  require_own_process();
  if (step_) throw Error(Code::InvalidState, std::string(call) + ": call finish_step() first");
}

std::vector<std::vector<std::byte>> Job::gather(std::span<const std::byte> own) {
  require_between_steps("gather");
  const Turn turn(*this);
  if (turn.missed() != nullptr) return {{own.begin(), own.end()}};
  return member_.gather(own);
}

std::vector<std::byte> Job::save() {
  require_between_steps("save");
  const Turn turn(*this, false);
  for (std::size_t e = 0; e < factors_.size() && member_.is_usable(); ++e) apply_factor(e);
  return member_.save();
}

std::vector<std::vector<std::byte>> Job::fetch() {
  require_between_steps("fetch");
  const Turn turn(*this, false);
  if (!member_.is_usable()) return {};
  for (std::size_t e = 0; e < factors_.size(); ++e) apply_factor(e);
  return member_.fetch();
}

void Job::load(std::span<const std::span<const std::byte>> saved, bool of_this_rank) {
  require_between_steps("load");
  const Turn turn(*this, false);
  member_.load(saved, of_this_rank);
}

bool Job::has_state() const {
  for (std::size_t e = 0; e < member_.exchanges(); ++e)
    if (member_.exchange(e).has_state()) return true;
  return false;
}

double Job::momentum(std::size_t exchange, std::size_t index) const {
  if (exchange >= member_.exchanges() || index >= member_.exchange(exchange).gradients())
    throw Error(Code::InvalidArgument, "momentum needs a gradient that add_exchange() has got");
  return member_.exchange(exchange).momentum(index);
}

void Job::leave() {
  require_own_process();
  end_stand_in();
  const bool is_current = missed_.empty();
  missed_.clear();
  member_.leave(is_current);
}

// ---- the program's step ----

void Job::require_step(std::size_t exchange) const {
  require_own_process();
  if (!has_started_) throw Error(Code::InvalidState, "call begin_step() first");
  if (exchange >= member_.exchanges()) {
    throw Error(Code::InvalidArgument, "there is no exchange " + std::to_string(exchange) +
                                           ": add_exchange() has made " +
                                           std::to_string(member_.exchanges()));
  }
  if (step_ && step_->exchange != exchange)
    throw Error(Code::InvalidState, "a step has one exchange: call finish_step() first");
}

void Job::submit(std::size_t exchange, std::size_t index, void* data, Stream stream) {
  require_step(exchange);
  const LastingExchange& known = member_.exchange(exchange);
  if (index >= known.gradients())
    throw Error(Code::InvalidArgument, "there is no gradient " + std::to_string(index));
  const std::string& key = known.gradient(index).key;
  if (data == nullptr && known.gradient(index).count > 0)
    throw Error(Code::InvalidArgument, "gradient " + key + " is null");
  const Submitted given{data, stream, known.is_on_device(index)};
  if (given.is_on_device && !runtime::is_device_memory(data))
    throw Error(Code::InvalidArgument, "gradient " + key + " was declared in GPU memory");
  if (step_ && step_->data[index])
    throw Error(Code::InvalidState, "gradient " + key + " has been submitted in this step");
  // Nobody can stand in for a rank that has sent a part. So with a grace time all parts go together.
  bool is_passed_on = false;
  if (member_.options().grace == 0ms) {
    const Turn turn(*this);
    is_passed_on = turn.missed() == nullptr;
    if (is_passed_on && !step_) pass_on({exchange, false, {}, false});
    if (is_passed_on) member_.submit(index, given);
  }
  finished_.reset();
  if (!step_) step_ = Step{exchange, false, {known.gradients(), std::nullopt}, is_passed_on};
  step_->data[index] = given;
}

void Job::skip(std::size_t exchange) {
  if (step_) throw Error(Code::InvalidState, "skip: gradients have been submitted in this step");
  require_step(exchange);
  finished_.reset();
  step_ = Step{exchange, true, {member_.exchange(exchange).gradients(), Submitted()}, false};
}

void Job::pass_on(const Step& step) {
  apply_factor(step.exchange);
  member_.open_step(step.exchange, step.skips ? Role::Skips : Role::Gives, check_);
  for (std::size_t g = 0; g < step.data.size() && !step.skips; ++g)
    member_.submit(g, step.data[g].value_or(Submitted()));
}

ElasticStep Job::finish_step() {
  require_own_process();
  if (!step_) throw Error(Code::InvalidState, "finish_step: no gradient has been submitted");
  const LastingExchange& exchange = member_.exchange(step_->exchange);
  for (std::size_t g = 0; g < step_->data.size(); ++g) {
    if (!step_->data[g]) {
      throw Error(Code::InvalidState,
                  "finish_step: gradient " + exchange.gradient(g).key + " has not been submitted");
    }
  }
  const Step step = *std::exchange(step_, std::nullopt);
  const bool waits_for_all = std::exchange(waits_for_all_, false);
  const Turn turn(*this);
  if (turn.missed() != nullptr) return finished_.emplace(take_missed(step));
  if (!step.is_passed_on) pass_on(step);
  const Outcome outcome = member_.finish_step(waits_for_all);
  if (outcome.has_result)
    exchange.deliver(member_.result(), outcome.factor, step.data, velocities_[step.exchange]);
  return finished_.emplace(outcome.step);
}

ElasticStep Job::take_missed(const Step& step) {
  std::unique_lock lock(mutex_);
  const Missed& missed = missed_.front();
  lock.unlock();
  if (step.skips || step.exchange != missed.exchange) {
    end_stand_in();
    missed_.clear();
    try {
      throw Error(Code::Mismatch,
                  step.skips ? "this rank skips a step that has gone on without it: all ranks must "
                               "call wait_for_all() in steps that one of them may skip"
                             : "this rank has another exchange than the step that it has missed: "
                               "all ranks must run the same program");
    } catch (const Error&) {
      member_.fail();
    }
  }
  if (missed.outcome.has_result) {
    member_.late_gradients(step.exchange).add(step.data);
    member_.exchange(step.exchange)
        .deliver(missed.result, missed.outcome.factor, step.data, velocities_[step.exchange]);
  }
  ElasticStep done = missed.outcome.step;
  lock.lock();
  missed_bytes_ -= missed.result.host.size();
  missed_.pop_front();
  return done;
}

// ---- the stand-in ----

bool Job::has_room() const {
  return missed_.size() < kFewResults ||
         (missed_.size() < kMostResults && missed_bytes_ < kMostBytes);
}

void Job::stand_in() noexcept try {
  std::uint64_t news = 0;
  for (;; member_.await_calls(news, kStandInLook)) {
    process::hold_if_it_exits();
    std::unique_lock lock(mutex_);
    changed_.wait(lock,
                  [this] { return is_over_ || is_behind() || member_.options().grace > 0ms; });
    if (is_over_) return;
    if (is_taken_ || !has_room()) continue;
    const std::optional<std::size_t> exchange = member_.called_for(is_behind());
    if (!exchange) continue;
    statistics_ = member_.statistics();
    is_taken_ = true;
    lock.unlock();
    make_step(*exchange);
  }
} catch (const std::exception&) {  // the member has ended, and tells the program why
  const std::lock_guard lock(mutex_);
  is_taken_ = false;
  changed_.notify_all();
}

void Job::make_step(std::size_t exchange) {
  Missed missed{member_.present_step(), exchange, {}, {}};
  missed.begun.is_over = !member_.is_in_step();
  apply_factor(exchange);
  member_.open_step(exchange, missed.begun.is_over ? Role::Absent : Role::Late, 0);
  missed.outcome = member_.finish_step(true);
  if (missed.outcome.has_result)
    missed.result.host = member_.exchange(exchange).on_host(member_.result());
  const std::lock_guard lock(mutex_);
  missed_bytes_ += missed.result.host.size();
  missed_.push_back(std::move(missed));
  is_taken_ = false;
  changed_.notify_all();
}

void Job::end_stand_in() noexcept {
  std::unique_lock lock(mutex_);
  is_over_ = true;
  changed_.notify_all();
  lock.unlock();
  if (stand_in_.joinable()) stand_in_.join();
}

}  // namespace tersum::elastic
