#include "src/elastic/member.hpp"

#include <algorithm>
#include <cstring>
#include <map>

#include "src/base/rethrow.hpp"
#include "src/session/session.hpp"

namespace tersum::elastic {
namespace {

ElasticOptions checked(ElasticOptions options, int team) {
  if (options.min_ranks < 1) {
    throw Error(Code::InvalidArgument,
                "min_ranks is " + std::to_string(options.min_ranks) + ": it must be at least 1");
  }
  if (!options.save || !options.load)
    throw Error(Code::InvalidArgument, "newcomers need the program's state: give save and load");
  if (options.grace.count() < 0) throw Error(Code::InvalidArgument, "grace must not be negative");
  if (options.grace.count() > 0 && !options.hash)
    throw Error(Code::InvalidArgument, "with a grace time ranks replay steps: give hash, too");
  if (team == 1) return options;
  if (options.grace.count() > 0) {
    throw Error(Code::Unsupported,
                "members of several ranks replay no steps, so none goes on without them: leave "
                "grace out");
  }
  options.hash = {};
  options.min_ranks = (options.min_ranks - 1) / team + 1;
  return options;
}

}  // namespace

Member::Member(ElasticOptions options, const Communicator& team, const Config& config) try
    : options_(checked(std::move(options), team.valid() ? team.size() : 1)),
      config_(config),
      log_(config.log),
      team_(team, config),
      membership_(options_.listen, options_.join, config, team_.leads(), team_.size()),
      crew_(membership_, team_, config),
      address_(team_.broadcast(membership_.address())) {
} catch (const ProgramFailure& failure) {
  std::rethrow_exception(failure.cause);
}

Communicator Member::alone() const {
  Config config = config_;
  config.trace.clear();
  return make_local_world(1, config).front();
}

void Member::require_usable() const {
  if (!end_.is_ok()) throw Error(end_);
}

void Member::require_whole() const {
  if (!crew_.is_whole()) throw Error(Code::PeerLost, "the epoch is broken");
}

void Member::fail() {
  try {
    rethrow_as_error("the elastic job");
  } catch (const Error& error) {
    close(error.status().message());
    end_ = error.status();
    throw;
  }
}

void Member::abort() {
  membership_.interrupt();
  team_.abort("the elastic job was aborted there");
}

void Member::close(const std::string& reason) noexcept {
  if (!reason.empty()) team_.abort(reason);
  team_.close();
  membership_.quit();
  if (roll_call_.valid() || step_ || (copy_ && !copy_->wait({}))) give_up_epoch();
  copy_.reset();
  for (LastingExchange& exchange : exchanges_) exchange.drop();
  crew_.close();
}

std::size_t Member::add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options) {
  require_usable();
  LastingExchange exchange(alone(), std::move(gradients), options);
  for (StepBuffer* buffer : {&buffer_, &result_}) exchange.fit(*buffer);
  late_.emplace_back(exchanges_.emplace_back(std::move(exchange)));
  position_.by_exchange.push_back(0);
  steps_here_.push_back(0);
  return exchanges_.size() - 1;
}

std::vector<ExchangeStatistics> Member::statistics() const {
  std::vector<ExchangeStatistics> all(exchanges_.size());
  for (std::size_t e = 0; e < all.size(); ++e) {
    exchanges_[e].count(all[e]);
    all[e].steps = steps_here_[e];
  }
  return all;
}

void Member::scale_residuals(std::size_t exchange, double factor) {
  require_usable();
  or_close([&] { exchanges_.at(exchange).scale_residuals(factor); });
}

// ---- between steps ----

ElasticStep Member::present_step() const {
  return {position_.steps, position_.epoch, id_, position_.seats, {}, false};
}

ElasticStep Member::begin_step() {
  require_usable();
  return or_close([this] {
    if (!std::exchange(has_started_, true)) start();
    const auto deadline = Clock::now() + 2 * config_.timeout;
    while (!is_in_step_ && !step_) {
      const bool is_whole = team_.all(crew_.is_whole());
      if (is_whole && position_.wants_change == 0) break;
      if (is_whole) {  // so nobody is torn out of the step before
        attempt_together([this] {
          start_roll_call({});
          end_roll_call();
        });
      }
      regroup(deadline);
    }
    const bool begins = !is_in_step_ && holding_ > Holding::Coming;
    if (begins && position_.has_laggards != 0) hash_ = call_program(options_.hash);
    if (begins) launcher_.tell_reached(position_.steps);
    is_in_step_ |= begins;
    return present_step();
  });
}

void Member::leave(bool is_current) {
  if (!end_.is_ok()) return;
  bool is_in_order = team_.meet_to_leave(config_.shutdown_timeout);
  const auto say_so = [this] {
    require_whole();
    start_roll_call({.role = Role::Leaves});
    crew_.await(roll_call_);
  };
  const auto hand_over = [&] {
    // It may have a result that others lack. But it does not wait long for them.
    const auto deadline = Clock::now() + config_.shutdown_timeout;
    while (has_started_ && !step_ && holding_ > Holding::Coming) {
      if (attempt_together(say_so)) return (void)attempt_together([this] { end_roll_call(); });
      if (!is_current) break;  // its state is of no use to anybody
      regroup(deadline);
    }
  };
  or_close([&] {
    try {
      if (is_in_order) hand_over();
    } catch (const Error& error) {
      if (!is_transient(error)) throw;
      is_in_order = false;
    } catch (const ProgramFailure&) {
      if (!team_.objects()) throw;
    }
  });
  close(is_in_order ? "" : "it has left alone. All ranks of a member must leave together");
  end_ = {Code::InvalidState, "this rank has left the elastic job"};
}

// ---- roll calls ----

void Member::start_roll_call(const Answer& answer) {
  answer_ = answer;
  answers_.resize(crew_.size());
  roll_call_ =
      crew_.communicator().all_gather(&answer_, answers_.data(), sizeof(Answer), DType::UInt8);
}

/// Returns whether the exchange counts. If not, the epoch is of no more use.
bool Member::end_roll_call() {
  crew_.await(std::exchange(roll_call_, {}));
  const Verdict verdict(answers_);
  if (verdict.dissents(answer_)) {
    throw Error(Code::Mismatch,
                "in step " + std::to_string(position_.steps) + " this rank has another " +
                    (verdict.has_other_exchange(answer_) ? "exchange" : "state") +
                    " than the others, which go on without it: all ranks must run the same "
                    "program, and all that it changes must be in the state that newcomers get");
  }
  if (verdict.has_spoilt()) position_.replays_fail = 1;
  if (verdict.is_spoilt(answer_)) {
    log_.warn(
        "this rank has replayed steps that it had missed, and its state differs from that of the "
        "others. It joins anew, and from now on they wait for whoever is behind. If the loop does "
        "more than step optimizers and schedulers, give that to elastic() as update=. Objects in "
        "state= must change alike on all ranks. With sync(), call average() between passes");
    is_spoilt_ = true;
  }
  const auto leavers = std::ranges::count(answers_, Role::Leaves, &Answer::role);
  const auto gatherers = std::ranges::count(answers_, Role::Gathers, &Answer::role);
  if (answer_.role == Role::Gathers) pass_gathered();
  if (gatherers == std::ssize(answers_)) return true;
  if (leavers == 0 && gatherers == 0 && !verdict.objects()) return true;
  if (leavers < std::ssize(answers_)) {
    pass_residuals();
    // Or who is done first would end the others' messages, and their roll call.
    crew_.await(crew_.communicator().barrier());
    // Likewise, the rank of a team that is done first would end the messages of the other shards.
    if (leavers + gatherers > 0) team_.agree();
  }
  return false;
}

/// Each rank that leaves has one heir.
void Member::pass_residuals() {
  std::vector<int> leavers, heirs;
  for (std::size_t rank = 0; rank < answers_.size(); ++rank)
    (answers_[rank].role == Role::Leaves ? leavers : heirs).push_back(static_cast<int>(rank));
  // A rank that is catching up may have to join anew.
  if (const auto is_new =
          [this](int rank) { return answers_[static_cast<std::size_t>(rank)].is_new; };
      !std::ranges::all_of(heirs, is_new))
    std::erase_if(heirs, is_new);
  const int rank = crew_.communicator().rank();
  for (std::size_t i = 0; i < leavers.size(); ++i) {
    const int leaver = leavers[i], heir = heirs[i % heirs.size()];
    for (std::size_t e = 0; e < exchanges_.size() && (rank == leaver || rank == heir); ++e) {
      std::vector<std::byte> residuals, count(sizeof(std::uint64_t));
      LateGradients::Sum late;
      if (rank == leaver) {
        residuals = exchanges_[e].residuals();
        late = late_[e].take();
        std::memcpy(count.data(), &late.count, count.size());
      }
      for (auto* bytes : {&residuals, &late.bytes, &count}) pass_bytes(*bytes, leaver, heir);
      if (rank == leaver) continue;
      std::memcpy(&late.count, count.data(), std::min(count.size(), sizeof(late.count)));
      exchanges_[e].inherit(std::move(residuals));
      late_[e].add(late);
    }
  }
}

void Member::pass_bytes(std::vector<std::byte>& bytes, int from, int to) {
  Communicator& all = crew_.communicator();
  const bool sends = all.rank() == from;
  const auto pass = [&](void* data, std::size_t count, DType dtype) {
    const Message message{data, count, dtype, sends ? to : from, sends};
    if (count > 0) crew_.await(all.send_receive({&message, 1}));
  };
  std::uint64_t size = bytes.size();
  pass(&size, 1, DType::UInt64);
  bytes.resize(size);
  pass(bytes.data(), size, DType::UInt8);
}

// ---- steps without the slowest ----

std::size_t Member::enough() const {
  return std::max(static_cast<std::size_t>(options_.min_ranks), (crew_.size() + 1) / 2);
}

/// Steps in which all are on time send nothing.
void Member::call_for_step() {
  Call call{epoch_->number, position_.results, answer_.exchange, false};
  if (position_.has_laggards != 0 && !roll_call_.done()) membership_.call(call);
  call.is_due = true;
  if (options_.grace.count() > 0 && !crew_.watch(roll_call_, options_.grace))
    membership_.call(call);
}

std::optional<std::size_t> Member::called_for(bool is_behind) const {
  if (!end_.is_ok() || step_ || !epoch_ || !crew_.is_whole() || position_.wants_change != 0 ||
      holding_ == Holding::Nothing || holding_ == Holding::Behind)
    return std::nullopt;
  if (!is_in_step_ && position_.replays_fail != 0) return std::nullopt;
  std::map<std::uint64_t, std::size_t> callers;
  for (const Call& call : membership_.calls()) {
    if (call.epoch == epoch_->number && call.results == position_.results &&
        (call.is_due || is_behind) && call.exchange < exchanges_.size() &&
        ++callers[call.exchange] >= enough())
      return call.exchange;
  }
  return std::nullopt;
}

// ---- a step ----

void Member::open_step(std::size_t exchange, Role role, std::uint64_t check) {
  require_usable();
  if (holding_ == Holding::Behind)
    throw Error(Code::InvalidState, "this rank has skipped a step: call begin_step() first");
  is_in_step_ = holding_ != Holding::Nothing;
  Step& step = step_.emplace(Step{exchange, role, check, {}, {}, false});
  step.data.resize(exchanges_[exchange].gradients());
  if (role != Role::Skips) step.late = late_[exchange].take();
  for (std::size_t g = 0; g < step.data.size() && role != Role::Gives; ++g)
    step.data[g] =
        step.late.count > 0 ? late_[exchange].add_to(step.late, g, Submitted()) : Submitted();
}

void Member::submit(std::size_t index, Submitted given) {
  require_usable();
  or_close([&] {
    Step& step = step_.value();
    if (step.late.count > 0) given = late_[step.exchange].add_to(step.late, index, given);
    step.data[index] = given;
    if (step.is_running) {
      attempt([&] { exchanges_[step.exchange].submit(index, given, buffer_); });
    } else if (crew_.is_whole()) {
      attempt([this] { run_step(); });
    }
  });
}

/// Starts the step in this epoch, with the gradients that are there.
void Member::run_step() {
  Step& step = step_.value();
  LastingExchange& exchange = exchanges_[step.exchange];
  step.is_running = true;
  const std::uint64_t weight = step.late.count + (step.role == Role::Gives ? 1 : 0);
  exchange.set_weight(weight);
  start_roll_call({.check = step.check,
                   .exchange = step.exchange,
                   .hash = hash_.value_or(0),
                   .weight = static_cast<std::uint16_t>(weight),
                   .role = step.role,
                   .has_hash = hash_.has_value(),
                   .has_replayed = holding_ == Holding::Replayed,
                   .is_new = is_new_,
                   .sees_guests = membership_.has_guests()});
  exchange.fit(buffer_);
  for (std::size_t g = 0; g < step.data.size(); ++g)
    if (const auto& data = step.data[g]) exchange.submit(g, *data, buffer_);
}

void Member::await_result(bool waits_for_all) {
  Step& step = step_.value();
  if (!step.is_running) {
    require_whole();
    run_step();
  }
  if (!waits_for_all && step.role == Role::Gives && team_.size() == 1) call_for_step();
  if (!end_roll_call()) throw Error(Code::Aborted, "the members change in this step");
  exchanges_[step.exchange].await(crew_);
}

void Member::complete_step() {
  const Step& step = step_.value();
  exchanges_[step.exchange].commit();
  std::swap(buffer_, result_);
  last_exchange_ = step.exchange;
  count_step();
  ++position_.by_exchange[step.exchange];
  is_in_step_ = false;
}

void Member::count_step() {
  Position& at = position_;
  for (auto* list : {&at.seats, &at.took_part, &at.late, &at.caught_up}) list->clear();
  at.weight = at.has_laggards = 0;
  const Verdict verdict(answers_);
  bool has_skips = false, sees_guests = false, has_newcomers = false, is_unchecked = false;
  for (std::size_t rank = 0; rank < answers_.size(); ++rank) {
    const Answer& one = answers_[rank];
    const Id id = at.seats.emplace_back(epoch_->seats[rank].id);
    const bool has_caught_up = verdict.has_caught_up(one);
    if (one.role == Role::Gives) at.took_part.push_back(id);
    if (one.role == Role::Late) at.late.push_back(id);
    if (has_caught_up) at.caught_up.push_back(id);
    at.weight += one.weight;
    at.has_laggards |= one.is_stand_in() || (one.has_replayed && !has_caught_up) ? 1 : 0;
    has_skips |= one.role == Role::Skips;
    sees_guests |= one.sees_guests;
    has_newcomers |= one.is_new && one.role == Role::Absent;
    is_unchecked |= one.has_replayed && one.has_hash && !has_caught_up;  // no witness is left
  }
  // Guests wait for newcomers that are catching up, since a new epoch would end that.
  const bool wants_change = std::ssize(answers_) < options_.min_ranks || is_unchecked ||
                            (sees_guests && !has_newcomers) || (has_skips && !at.took_part.empty());
  at.wants_change |= team_.all(!wants_change) ? 0 : 1;  // only its rank 0 sees guests
  at.epoch = epoch_->number;
  at.steps += at.took_part.empty() ? 0 : 1;
  ++at.results;
}

Outcome Member::finish_step(bool waits_for_all) {
  require_usable();
  return or_close([&] {
    Outcome outcome;
    outcome.step.number = position_.steps;
    std::optional<Clock::time_point> deadline;
    while (is_in_step_) {
      if (attempt_together([&] { await_result(waits_for_all); })) complete_step();
      if (!is_in_step_) break;
      if (!deadline) deadline = Clock::now() + 2 * config_.timeout;
      regroup(*deadline);
    }
    const Step step = std::exchange(step_, std::nullopt).value();
    hash_.reset();
    outcome.step.epoch = position_.epoch;
    outcome.step.id = id_;
    if (position_.took_part.empty()) return outcome;
    outcome.step.members = position_.took_part;
    outcome.step.late = position_.late;
    ++steps_here_[step.exchange];
    if (std::ranges::count(position_.caught_up, id_) > 0) holding_ = Holding::All;
    if (step.role == Role::Skips) holding_ = Holding::Behind;
    if (step.role == Role::Absent && !awaits_state()) holding_ = Holding::Replayed;
    if (holding_ > Holding::Coming) launcher_.tell_reached(position_.steps);
    is_new_ &= step.role == Role::Absent;
    outcome.has_result = step.role != Role::Skips;
    outcome.factor =
        static_cast<double>(position_.seats.size()) / static_cast<double>(position_.weight);
    return outcome;
  });
}

}  // namespace tersum::elastic
