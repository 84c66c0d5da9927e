#include "elastic/world.hpp"

#include <algorithm>
#include <stdexcept>
#include <utility>

namespace tersum::test {
namespace {

using namespace elastic;

void require(bool holds, const char* promise) {
  if (!holds) throw std::logic_error(promise);
}

Report named(Id id) {
  Report report;
  report.id = id;
  return report;
}

}  // namespace

void World::start() {
  const bool founds = processes_.empty();
  Process& process = processes_.emplace_back();
  process.agreement = std::make_unique<Agreement>(named(++last_id_), founds);
  if (founds) process.own.standing.holding = Holding::All;
  seek(processes_.size() - 1);
}

void World::begin_anew(std::size_t who) {
  Process& process = processes_[who];
  process.agreement->quit();
  publish(who);
  process.agreement = std::make_unique<Agreement>(named(++last_id_), false);
  process.own = {};
  for (const auto& [sender, line] : process.from)
    if (line.is_open && line.last) process.agreement->receive(line.last);
  ++refused;
  seek(who);
}

// ---- the network ----

void World::publish(std::size_t who) {
  Process& process = processes_[who];
  process.agreement->advance([this](const Epoch&) { return std::to_string(++tickets_); },
                             draw(50) == 0);
  const Report& now = process.agreement->report();
  const ReportPtr& before = process.published;
  if (before && before->id == now.id && before->serial == now.serial) return;
  process.published = std::make_shared<Report>(now);
  for (Process& other : processes_)
    if (const auto line = other.from.find(who); line != other.from.end() && line->second.is_open)
      line->second.reports.push_back(process.published);
}

/// What was on its way is lost.
void World::cut(std::size_t from, std::size_t to) {
  const Line line = std::exchange(processes_[to].from[from], {});
  if (line.last) processes_[to].agreement->lose(line.last->id);
  publish(to);
}

void World::deliver(std::size_t from, std::size_t to) {
  const Process& sender = processes_[from];
  Process& receiver = processes_[to];
  Line& line = receiver.from[from];
  const bool is_silent = sender.side != receiver.side || (sender.is_paused && line.reports.empty());
  if (is_silent) {
    if (line.is_open && draw(4) == 0) cut(from, to);
  } else if (!line.is_open) {
    if (sender.is_alive) line = {{sender.published}, nullptr, true};
    // Its end comes too late to be seen.
    has_vanished_ |= !sender.is_alive && !receiver.buried.contains(from);
  } else if (!line.reports.empty()) {
    line.last = line.reports.front();
    line.reports.pop_front();
    receiver.agreement->receive(line.last);
    publish(to);
  } else if (!sender.is_alive) {
    const ReportPtr last = line.last;
    cut(from, to);
    receiver.buried.insert(from);
    receiver.agreement->bury(last);
    publish(to);
  }
}

// ---- a process ----

void World::seek(std::size_t who) {
  Process& process = processes_[who];
  process.phase = Phase::Seeking;
  process.agreement->seek(process.own.standing.is_in_step != 0 ? Stance::InStep
                                                               : Stance::BetweenSteps);
  publish(who);
}

void World::give(Process& process, Phase phase, const Part& part) {
  process.phase = phase;
  const int rank = process.epoch->rank_of(process.agreement->report().id);
  collectives_[{process.epoch->ticket, ++process.calls}][rank] = part;
}

void World::act(std::size_t who) {
  Process& process = processes_[who];
  Agreement& agreement = *process.agreement;
  Part& own = process.own;
  if (process.phase == Phase::Seeking) {
    if (agreement.is_refused()) return begin_anew(who);
    process.epoch = agreement.report().epoch();
    process.calls = 0;
    if (process.epoch) give(process, Phase::Gathering, own);
    return;
  }
  if (agreement.is_broken() && draw(2) == 0) return seek(who);
  if (process.phase == Phase::Between) {
    if (own.wants_change) return seek(who);
    own.standing.is_in_step = 1;
    process.phase = Phase::Computing;
    return;
  }
  if (process.phase == Phase::Computing) {
    Part part = own;
    part.wants_change = agreement.has_guests();
    return give(process, Phase::Exchanging, part);
  }
  const auto& given = collectives_[{process.epoch->ticket, process.calls}];
  if (given.size() < process.epoch->seats.size()) return;
  std::vector<Part> all;
  for (const auto& [rank, part] : given) all.push_back(part);
  if (process.phase == Phase::Exchanging) return finish_step(process, all);
  settle(who, all);
}

void World::finish_step(Process& process, const std::vector<Part>& all) {
  Part& own = process.own;
  for (const Part& part : all) {
    require(part.standing.holding == Holding::All, "a rank without the state takes part");
    require(part.model == own.model && part.standing.results == own.standing.results,
            "replicas differ");
    require(part.seats == own.seats, "ranks divide a step's work differently");
  }
  const std::size_t step = own.standing.results;
  require(step <= history_.size(), "a step is missing");
  if (step == history_.size()) history_.push_back(own.model);
  require(history_[step] == own.model, "two groups go on");
  own.model = own.model * 1000003 + std::stoull(process.epoch->ticket);
  own.seats = process.epoch->number;
  own.wants_change = std::ranges::count(all, true, &Part::wants_change) > 0;
  own.standing = {step + 1, Holding::All, 0};
  process.phase = Phase::Between;
}

void World::note_formed(const EpochPtr& epoch) {
  const auto [at, is_new] = formed_.emplace(epoch->number, epoch);
  require(at->second->ticket == epoch->ticket, "two epochs have one number");
  if (!is_new || at == formed_.begin()) return;
  const Epoch& before = *std::prev(at)->second;
  require(std::ranges::any_of(epoch->seats,
                              [&](const Seat& seat) { return before.rank_of(seat.id) >= 0; }),
          "an epoch has no member of the one before");
}

/// What Job::settle() does, with a chance to fail between any two of its calls.
void World::settle(std::size_t who, const std::vector<Part>& all) {
  Process& process = processes_[who];
  Part& own = process.own;
  if (process.phase == Phase::Waiting) {
    own.seats = process.epoch->number;
    own.wants_change = false;
    process.phase = Phase::Between;
    return;
  }
  std::vector<Standing> standings;
  for (const Part& part : all) standings.push_back(part.standing);
  const std::optional<Recovery> plan = plan_recovery(standings);
  if (process.phase == Phase::Gathering) {
    process.agreement->confirm();
    note_formed(process.epoch);
    publish(who);
    if (!plan) process.is_alive = false;
    give(process, Phase::Copying, own);
    own.wants_change |= plan && plan->is_between_steps;
    return;
  }
  if (!plan) return;
  const Part& guide = all[plan->guide];
  const auto rank =
      static_cast<std::size_t>(process.epoch->rank_of(process.agreement->report().id));
  const bool takes = std::ranges::count(plan->takers, rank) > 0;
  if (plan->is_between_steps) {
    if (takes) own = guide;
    own.wants_change = true;
    require(own.model == guide.model, "donors differ");
    return give(process, Phase::Waiting, own);
  }
  if (takes) {
    require(own.standing.is_in_step != 0 && own.standing.results + 1 == guide.standing.results,
            "a rank is more than a step behind");
    own = guide;
    own.standing.is_in_step = 0;
  }
  own.seats = guide.seats;
  own.wants_change = guide.wants_change;
  ++(takes ? handed_on : repeated);
  process.phase = own.standing.is_in_step != 0 ? Phase::Computing : Phase::Between;
}

// ---- from outside ----

void World::move() {
  const std::size_t who = draw(processes_.size()), other = draw(processes_.size());
  if (!processes_[who].is_alive || processes_[who].is_paused) return;
  who == other || draw(4) == 0 ? act(who) : deliver(other, who);
}

void World::disturb() {
  const std::size_t who = draw(processes_.size()), other = draw(processes_.size());
  Process& process = processes_[who];
  switch (draw(7)) {
    case 0:
    case 1:
      process.is_alive = process.is_paused = false;
      return;
    case 2:
      return start();
    case 3:
      process.is_paused = process.is_alive;
      return;
    case 4:
      for (Process& one : processes_) one.side = static_cast<int>(draw(2));
      return;
    case 5:
      if (who != other && process.is_alive && !process.is_paused) cut(other, who);
      return;
    default:
      heal();
  }
}

void World::heal() {
  for (Process& process : processes_) {
    process.side = 0;
    process.is_paused = false;
  }
}

bool World::must_go_on() const {
  const EpochPtr last = formed_.empty() ? nullptr : formed_.rbegin()->second;
  return !has_vanished_ && last && std::ranges::any_of(processes_, [&](const Process& process) {
    return process.is_alive && process.own.standing.holding == Holding::All &&
           last->rank_of(process.agreement->report().id) >= 0;
  });
}

}  // namespace tersum::test
