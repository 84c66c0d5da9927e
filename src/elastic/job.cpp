#include "src/elastic/job.hpp"

#include <algorithm>
#include <map>

#include "src/base/process.hpp"
#include "src/base/rethrow.hpp"
#include "src/session/session.hpp"

namespace tersum::elastic {
namespace {

ElasticOptions checked(ElasticOptions options) {
  if (options.min_ranks < 1) {
    throw Error(Code::InvalidArgument,
                "min_ranks is " + std::to_string(options.min_ranks) + ": it must be at least 1");
  }
  if (!options.save || !options.load)
    throw Error(Code::InvalidArgument, "newcomers need the program's state: give save and load");
  return options;
}

}  // namespace

Job::Job(ElasticOptions options, const Config& config)
    : options_(checked(std::move(options))),
      config_(config),
      log_(config.log),
      generation_(process::generation()),
      membership_(options_.listen, options_.join, config),
      crew_(membership_, config),
      holding_(membership_.founds() ? Holding::All : Holding::Nothing) {}

Communicator Job::alone() const {
  Config config = config_;
  config.trace.clear();
  return make_local_world(1, config).front();
}

void Job::require_usable() const {
  if (generation_ != process::generation())
    throw Error(Code::InvalidState, "this process was forked from a rank of the elastic job");
  if (!end_.is_ok()) throw Error(end_);
}

/// Whatever `function` throws takes this rank out of the job.
template <class Function>
auto Job::or_close(const Function& function) {
  try {
    try {
      if (membership_.is_interrupted())
        throw Error(Code::Aborted, "the elastic job was aborted on this rank");
      return function();
    } catch (const ProgramFailure& failure) {
      std::rethrow_exception(failure.cause);
    }
  } catch (...) {
    close();
    try {
      rethrow_as_error("the elastic job");
    } catch (const Error& error) {
      end_ = error.status();
      throw;
    }
  }
}

void Job::close() noexcept {
  membership_.quit();
  if (roll_call_.valid() || step_) give_up_epoch();
  for (LastingExchange& exchange : exchanges_) exchange.drop();
  crew_.close();
}

std::size_t Job::add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options) {
  require_usable();
  if (has_started_)
    throw Error(Code::InvalidState, "declare all gradients before the elastic job's first step");
  exchanges_.emplace_back(alone(), std::move(gradients), options);
  position_.by_exchange.push_back(0);
  return exchanges_.size() - 1;
}

ExchangeStatistics Job::statistics() const {
  ExchangeStatistics sum;
  sum.steps = steps_here_;
  for (const LastingExchange& exchange : exchanges_) exchange.count(sum);
  return sum;
}

void Job::scale_residuals(std::size_t exchange, double factor) {
  require_usable();
  exchanges_.at(exchange).scale_residuals(factor);
}

// ---- between steps ----

ElasticStep Job::begin_step() {
  require_usable();
  if (exchanges_.empty())
    throw Error(Code::InvalidState, "begin_step: declare gradients with add_exchange() first");
  finished_.reset();
  return or_close([this] {
    if (!std::exchange(has_started_, true)) membership_.start(terms());
    const auto deadline = Clock::now() + 2 * config_.timeout;
    while (!is_in_step_ && !step_ && (!crew_.is_whole() || position_.wants_change != 0)) {
      if (crew_.is_whole()) {  // so nobody is torn out of the step before
        attempt([this] {
          start_roll_call({});
          end_roll_call();
        });
      }
      regroup(deadline);
    }
    is_in_step_ = holding_ != Holding::Nothing;
    return ElasticStep{position_.steps, position_.epoch, membership_.id(), position_.seats};
  });
}

void Job::leave() {
  if (!end_.is_ok()) return;
  require_usable();
  or_close([this] {
    // It may have a result that others lack. But it does not wait long for them.
    const auto deadline = Clock::now() + config_.shutdown_timeout;
    const auto say_so = [this] {
      start_roll_call({.leaves = 1});
      crew_.await(roll_call_);
    };
    try {
      while (has_started_ && !step_ && holding_ != Holding::Nothing) {
        if (crew_.is_whole() && attempt(say_so)) return (void)attempt([this] { end_roll_call(); });
        regroup(deadline);
      }
    } catch (const Error& error) {
      if (!is_transient(error)) throw;
    }
  });
  close();
  end_ = {Code::InvalidState, "this rank has left the elastic job"};
}

// ---- roll calls ----

void Job::start_roll_call(const Answer& answer) {
  answer_ = answer;
  answers_.resize(crew_.size());
  roll_call_ =
      crew_.communicator().all_gather(&answer_, answers_.data(), sizeof(Answer), DType::UInt8);
}

/// Returns whether all ranks stay. If not, the epoch is of no more use.
bool Job::end_roll_call() {
  crew_.await(std::exchange(roll_call_, {}));
  using Claim = std::pair<std::uint64_t, std::uint64_t>;
  const auto claim = [](const Answer& one) { return Claim(one.check, one.exchange); };
  std::map<Claim, std::size_t> votes;
  for (const Answer& one : answers_) votes[claim(one)] += one.leaves == 0 ? 1 : 0;
  const auto usual = std::ranges::max_element(
      answers_, {}, [&](const Answer& one) { return one.leaves == 0 ? votes[claim(one)] : 0; });
  if (answer_.leaves == 0 && claim(answer_) != claim(*usual)) {
    throw Error(Code::Mismatch,
                "in step " + std::to_string(position_.steps) + " this rank has another " +
                    (answer_.exchange != usual->exchange ? "exchange" : "state") +
                    " than the others, which go on without it: all ranks must run the same "
                    "program, and all that it changes must be in the state that newcomers get");
  }
  const auto leavers = static_cast<std::size_t>(std::ranges::count(answers_, 1, &Answer::leaves));
  if (leavers > 0 && leavers < answers_.size()) pass_residuals();
  return votes[claim(*usual)] == answers_.size();
}

/// Each rank that leaves has one heir.
void Job::pass_residuals() {
  std::vector<int> leavers, heirs;
  for (std::size_t rank = 0; rank < answers_.size(); ++rank)
    (answers_[rank].leaves != 0 ? leavers : heirs).push_back(static_cast<int>(rank));
  Communicator& all = crew_.communicator();
  for (std::size_t i = 0; i < leavers.size(); ++i) {
    const int leaver = leavers[i], heir = heirs[i % heirs.size()];
    for (LastingExchange& exchange : exchanges_) {
      std::vector<std::byte> residuals;
      std::uint64_t bytes = 0;
      if (all.rank() == leaver) {
        residuals = exchange.residuals();
        bytes = residuals.size();
        crew_.await(all.send(&bytes, 1, DType::UInt64, heir));
        crew_.await(all.send(residuals.data(), bytes, DType::UInt8, heir));
      } else if (all.rank() == heir) {
        crew_.await(all.receive(&bytes, 1, DType::UInt64, leaver));
        residuals.resize(bytes);
        crew_.await(all.receive(residuals.data(), bytes, DType::UInt8, leaver));
        exchange.inherit(std::move(residuals));
      }
    }
  }
  crew_.await(all.barrier());  // or who is done first would end the others' messages
}

// ---- a step ----

Job::Step& Job::step_of(std::size_t exchange) {
  require_usable();
  if (!has_started_) throw Error(Code::InvalidState, "call begin_step() first");
  if (exchange >= exchanges_.size()) {
    throw Error(Code::InvalidArgument, "there is no exchange " + std::to_string(exchange) +
                                           ": add_exchange() has made " +
                                           std::to_string(exchanges_.size()));
  }
  if (step_ && step_->exchange != exchange)
    throw Error(Code::InvalidState, "a step has one exchange: call finish_step() first");
  if (holding_ == Holding::Behind)
    throw Error(Code::InvalidState, "this rank has skipped a step: call begin_step() first");
  if (step_) return *step_;
  is_in_step_ = holding_ != Holding::Nothing;
  finished_.reset();
  step_ = Step{exchange, false, {}, false};
  step_->data.resize(exchanges_[exchange].gradients());
  return *step_;
}

void Job::submit(std::size_t exchange, std::size_t index, void* data) {
  if (exchange < exchanges_.size()) {
    const LastingExchange& known = exchanges_[exchange];
    if (index >= known.gradients())
      throw Error(Code::InvalidArgument, "there is no gradient " + std::to_string(index));
    if (data == nullptr && known.gradient(index).count > 0)
      throw Error(Code::InvalidArgument, "gradient " + known.gradient(index).key + " is null");
  }
  Step& step = step_of(exchange);
  if (step.data[index]) {
    throw Error(Code::InvalidState, "gradient " + exchanges_[exchange].gradient(index).key +
                                        " has been submitted in this step");
  }
  step.data[index] = data;
  or_close([&] {
    if (step.is_running) {
      attempt([&] { exchanges_[exchange].submit(index, data, buffer_); });
    } else if (crew_.is_whole()) {
      attempt([this] { run_step(); });
    }
  });
}

void Job::skip(std::size_t exchange) {
  if (step_) throw Error(Code::InvalidState, "skip: gradients have been submitted in this step");
  Step& step = step_of(exchange);
  step.skips = true;
  std::ranges::fill(step.data, std::optional<void*>(nullptr));
}

/// Starts the step in this epoch, with the gradients that are there.
void Job::run_step() {
  Step& step = *step_;
  LastingExchange& exchange = exchanges_[step.exchange];
  step.is_running = true;
  start_roll_call({.check = check_,
                   .exchange = step.exchange,
                   .skips = step.skips,
                   .sees_guests = membership_.has_guests()});
  buffer_.resize(exchange.bytes());
  for (std::size_t g = 0; g < step.data.size(); ++g)
    if (const std::optional<void*>& data = step.data[g]) exchange.submit(g, *data, buffer_);
}

void Job::complete_step() {
  if (!step_->is_running) run_step();
  if (!end_roll_call()) return give_up_epoch();
  exchanges_[step_->exchange].finish(crew_);
  buffer_.swap(result_);
  position_.seats.clear();
  position_.took_part.clear();
  bool wants_change = position_.wants_change != 0 || std::ssize(answers_) < options_.min_ranks;
  for (std::size_t rank = 0; rank < answers_.size(); ++rank) {
    const Answer& answer = answers_[rank];
    position_.seats.push_back(epoch_->seats[rank].id);
    if (answer.skips == 0) position_.took_part.push_back(position_.seats.back());
    wants_change |= answer.sees_guests != 0;
  }
  const std::size_t givers = position_.took_part.size();
  position_.wants_change = wants_change || (givers > 0 && givers < answers_.size()) ? 1 : 0;
  position_.epoch = epoch_->number;
  position_.steps += givers > 0 ? 1 : 0;
  ++position_.by_exchange[step_->exchange];
  ++position_.results;
  is_in_step_ = false;
}

ElasticStep Job::finish_step() {
  require_usable();
  if (!step_) throw Error(Code::InvalidState, "finish_step: no gradient has been submitted");
  const LastingExchange& exchange = exchanges_[step_->exchange];
  for (std::size_t g = 0; g < step_->data.size(); ++g) {
    if (!step_->data[g]) {
      throw Error(Code::InvalidState,
                  "finish_step: gradient " + exchange.gradient(g).key + " has not been submitted");
    }
  }
  return or_close([&] {
    const std::uint64_t number = position_.steps;
    std::optional<Clock::time_point> deadline;
    while (is_in_step_) {
      if (step_->is_running || crew_.is_whole()) attempt([this] { complete_step(); });
      if (!is_in_step_) break;
      if (!deadline) deadline = Clock::now() + 2 * config_.timeout;
      regroup(*deadline);
    }
    const Step step = *std::exchange(step_, std::nullopt);
    ElasticStep done{number, position_.epoch, membership_.id(), position_.took_part};
    finished_ = done;
    if (done.members.empty()) return done;
    ++steps_here_;
    if (step.skips) holding_ = Holding::Behind;
    const double factor =
        static_cast<double>(position_.seats.size()) / static_cast<double>(done.members.size());
    for (std::size_t g = 0; g < step.data.size() && !step.skips; ++g)
      exchange.deliver(g, result_, factor, step.data[g].value_or(nullptr));
    return done;
  });
}

}  // namespace tersum::elastic
