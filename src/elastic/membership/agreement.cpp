#include "src/elastic/membership/agreement.hpp"

#include <algorithm>
#include <set>

namespace tersum::elastic {
namespace {

bool hear_each_other(const Report& one, const Report& other) {
  return std::ranges::binary_search(one.hears, other.id) &&
         std::ranges::binary_search(other.hears, one.id);
}

bool fits_into(const std::vector<const Report*>& group, const Report& report) {
  return std::ranges::all_of(group, [&](const Report* in) { return hear_each_other(*in, report); });
}

bool have_same_members(const Epoch& one, const Epoch& other) {
  return std::ranges::equal(one.seats, other.seats, {}, &Seat::id, &Seat::id);
}

}  // namespace

int Epoch::rank_of(Id id) const {
  const auto found = std::ranges::find(seats, id, &Seat::id);
  return found == seats.end() ? -1 : static_cast<int>(found - seats.begin());
}

EpochPtr Report::epoch() const {
  if (stance != Stance::Bound) return nullptr;
  return attempts.empty() ? formed : attempts.back();
}

Agreement::Agreement(Report own, bool founds) : own_(std::move(own)) {
  own_.serial = 1;
  if (founds) found();
}

// ---- what is known of the others ----

void Agreement::receive(const ReportPtr& report) {
  learn(report, report->stance == Stance::Gone);
}

void Agreement::bury(const ReportPtr& last) {
  learn(last, true);
}

void Agreement::learn(const ReportPtr& report, bool has_ended) {
  if (report->id == own_.id || own_.stance == Stance::Gone) return;
  if (report->job != 0 && own_.job != 0 && report->job != own_.job) {
    if (!has_ended) meet_other_job(*report);
    return lose(report->id);
  }
  if (own_.job == 0 && report->formed) {
    own_.job = report->job;
    own_.origin = report->origin;
    ++own_.serial;
  }
  if (own_.formed && own_.rival.empty() && !report->rival.empty()) {
    own_.rival = report->rival;
    ++own_.serial;
  }
  Peer& peer = peers_[report->id];
  const bool is_news = !peer.report || (has_ended && !peer.has_ended) ||
                       (peer.report->formed == nullptr) != (report->formed == nullptr);
  if (!peer.report || peer.report->serial < report->serial) peer.report = report;
  peer.has_ended |= has_ended;
  if (report->formed && (!latest_ || latest_->number < report->formed->number))
    latest_ = report->formed;
  if (is_news) update_hearing();
}

/// A job that was founded where this founder listens now is the older one. That needs no clock.
void Agreement::meet_other_job(const Report& report) {
  if (own_.job != own_.id || !report.formed || report.origin != own_.address) return;
  own_.rival = report.address;
  ++own_.serial;
}

void Agreement::lose(Id id) {
  if (heard(id) == nullptr || id == own_.id || own_.stance == Stance::Gone) return;
  peers_.erase(id);
  update_hearing();
}

void Agreement::update_hearing() {
  std::vector<Id> hears;
  std::vector<std::string> guests;
  for (const auto& [id, peer] : peers_) {
    if (peer.has_ended) continue;
    hears.push_back(id);
    if (!peer.report->formed && !(own_.formed && own_.formed->rank_of(id) >= 0))
      guests.push_back(peer.report->address);
  }
  if (hears == own_.hears && guests == own_.guests) return;
  own_.hears = std::move(hears);
  own_.guests = std::move(guests);
  ++own_.serial;
}

const Report* Agreement::heard(Id id) const {
  if (id == own_.id) return &own_;
  const auto found = peers_.find(id);
  return found == peers_.end() || found->second.has_ended ? nullptr : found->second.report.get();
}

bool Agreement::has_ended(Id id) const {
  const auto found = peers_.find(id);
  return found != peers_.end() && found->second.has_ended;
}

// ---- this process's moves ----

void Agreement::found() {
  std::erase_if(peers_, [](const auto& entry) { return entry.second.report->job != 0; });
  update_hearing();
  own_.job = own_.id;
  latest_ = own_.formed = std::make_shared<Epoch>(Epoch{0, {{own_.id, 0, own_.address}}, {}});
  ++own_.serial;
}

void Agreement::seek(Stance stance) {
  own_.stance = stance;
  ++own_.turn;
  ++own_.serial;
}

void Agreement::accept(const EpochPtr& epoch) {
  std::erase_if(own_.attempts,
                [&](const EpochPtr& old) { return have_same_members(*old, *epoch); });
  own_.attempts.push_back(epoch);
  own_.stance = Stance::Bound;
  ++own_.serial;
}

void Agreement::confirm() {
  const EpochPtr formed = own_.formed = own_.epoch();
  own_.attempts.clear();
  ++own_.serial;
  if (!latest_ || latest_->number < formed->number) latest_ = formed;
  std::erase_if(peers_, [&](const auto& entry) {
    return entry.second.has_ended && formed->rank_of(entry.first) < 0;
  });
  update_hearing();
}

void Agreement::quit() {
  own_.stance = Stance::Gone;
  ++own_.serial;
}

void Agreement::call(const Call& call) {
  own_.call = call;
  ++own_.serial;
}

void Agreement::advance(const std::function<std::string(const Epoch&)>& make_ticket,
                        bool impatient) {
  if (!own_.seeks() || !latest_ || is_refused()) return;
  for (const auto& [id, peer] : peers_) {
    const EpochPtr offer = peer.report->epoch();
    if (peer.has_ended || !offer || offer->seats.front().id != id) continue;
    const int rank = offer->rank_of(own_.id);
    if (rank >= 0 && offer->seats[static_cast<std::size_t>(rank)].turn == own_.turn)
      return accept(offer);
  }
  const auto is_busy = [&](const Seat& seat) {
    const Report* const report = heard(seat.id);
    return report != nullptr && !report->seeks();
  };
  if (latest_->rank_of(own_.id) < 0) return;
  if (!impatient && std::ranges::any_of(latest_->seats, is_busy)) return;

  const Group members = members_that_seek();
  Group group;
  for (std::size_t first = 0;; ++first) {
    group = choose(members, first);
    const bool is_mine = members[first] == &own_;
    if (may_go_on(group) != is_mine) return;  // an older one will propose, or this one cannot
    if (is_mine) break;
  }
  const std::vector<EpochPtr> attempts = open_attempts(group);
  const auto wants_more = [](const Report* one) { return one->stance == Stance::WantsMore; };
  if (attempts.empty() && group.size() == latest_->seats.size() &&
      std::ranges::all_of(group, wants_more))
    return;
  auto epoch = std::make_shared<Epoch>();
  epoch->number = latest_->number + 1;
  for (const EpochPtr& attempt : attempts)
    epoch->number = std::max(epoch->number, attempt->number + 1);
  for (const Report* one : group) epoch->seats.push_back({one->id, one->turn, one->address});
  epoch->ticket = make_ticket(*epoch);
  accept(epoch);
}

// ---- groups ----

Agreement::Group Agreement::members_that_seek() const {
  Group members;
  for (const Seat& seat : latest_->seats)
    if (const Report* report = heard(seat.id); report != nullptr && report->seeks())
      members.push_back(report);
  return members;
}

/// The group that members[first] would lead.
Agreement::Group Agreement::choose(const Group& members, std::size_t first) const {
  Group group;
  for (std::size_t i = first; i < members.size(); ++i)
    if (fits_into(group, *members[i])) group.push_back(members[i]);
  if (std::ranges::count(group, Stance::InStep, &Report::stance) == 0) admit(group);
  return group;
}

/// At most as many as there are members: these remain a quorum if all newcomers vanish.
void Agreement::admit(Group& group) const {
  std::size_t room = group.size();
  const std::vector<EpochPtr> attempts = open_attempts(group);
  for (const auto& [id, peer] : peers_) {
    const Report& report = *peer.report;
    if (peer.has_ended || report.formed || !report.seeks() || latest_->rank_of(id) >= 0) continue;
    const auto has_it = [&](const EpochPtr& attempt) { return attempt->rank_of(report.id) >= 0; };
    if ((room == 0 && !std::ranges::any_of(attempts, has_it)) || !fits_into(group, report))
      continue;
    group.push_back(&report);
    room -= room > 0 ? 1 : 0;
  }
}

/// What may have been formed since `latest_`, as far as the group and the dead know.
std::vector<EpochPtr> Agreement::open_attempts(const Group& group) const {
  std::vector<EpochPtr> open;
  const auto add = [&](const Report& report) {
    for (const EpochPtr& attempt : report.attempts) {
      const auto is_it = [&](const EpochPtr& known) {
        return known->number == attempt->number && have_same_members(*known, *attempt);
      };
      if (attempt->number > latest_->number && !std::ranges::any_of(open, is_it))
        open.push_back(attempt);
    }
  };
  for (const Report* report : group) add(*report);
  for (const auto& [id, peer] : peers_)
    if (peer.has_ended) add(*peer.report);
  return open;
}

/// More than half of those that may be alive; or half of them, with the oldest.
bool Agreement::is_quorum(const Group& group, const Epoch& of) const {
  std::set<Id> present;
  for (const Report* report : group) present.insert(report->id);
  std::size_t alive = 0, in = 0;
  bool has_oldest = true;
  for (const Seat& seat : of.seats) {
    if (has_ended(seat.id)) continue;
    if (alive++ == 0) has_oldest = present.contains(seat.id);
    in += present.count(seat.id);
  }
  return 2 * in > alive || (2 * in == alive && has_oldest);
}

bool Agreement::may_go_on(const Group& group) const {
  return is_quorum(group, *latest_) &&
         std::ranges::all_of(open_attempts(group),
                             [&](const EpochPtr& attempt) { return is_quorum(group, *attempt); });
}

// ---- questions ----

bool Agreement::is_broken() const {
  const EpochPtr mine = own_.epoch();
  if (!mine) return false;
  return std::ranges::any_of(
             mine->seats,
             [&](const Seat& seat) {
               const Report* const report = heard(seat.id);
               if (report == nullptr || report->turn > seat.turn) return true;
               const EpochPtr theirs = report->turn == seat.turn ? report->epoch() : nullptr;
               return theirs && (theirs->number != mine->number ||
                                 theirs->seats.front().id != mine->seats.front().id);
             }) ||
         latest_->number > mine->number;
}

bool Agreement::is_refused() const {
  return own_.formed && latest_->rank_of(own_.id) < 0;
}

bool Agreement::has_job_ended() const {
  return latest_ &&
         std::ranges::all_of(latest_->seats, [&](const Seat& seat) { return has_ended(seat.id); });
}

bool Agreement::has_guests() const {
  if (own_.guests.empty() || !own_.formed) return false;
  Group group;
  for (const Seat& seat : latest_->seats)
    if (const Report* report = heard(seat.id)) group.push_back(report);
  const std::size_t members = group.size();
  admit(group);
  return group.size() > members;
}

std::vector<Call> Agreement::calls() const {
  std::vector<Call> all;
  for (const auto& [id, peer] : peers_)
    if (const std::optional<Call>& call = peer.report->call; call && !peer.has_ended)
      all.push_back(*call);
  return all;
}

std::vector<std::string> Agreement::addresses() const {
  std::set<std::string> all;
  const auto add = [&](const EpochPtr& epoch) {
    for (const Seat& seat : epoch->seats)
      if (!has_ended(seat.id)) all.insert(seat.address);
  };
  if (latest_) add(latest_);
  if (own_.formed && !own_.origin.empty()) all.insert(own_.origin);
  for (const EpochPtr& attempt : own_.attempts) add(attempt);
  for (const auto& [id, peer] : peers_) {
    if (peer.has_ended) continue;
    all.insert(peer.report->address);
    if (!own_.formed && peer.report->formed)
      all.insert(peer.report->guests.begin(), peer.report->guests.end());
  }
  all.erase(own_.address);
  return {all.begin(), all.end()};
}

std::string Agreement::obstacle() const {
  if (!latest_) return "no member of the job answers";
  std::string silent, deaf, busy;
  bool has_predecessor = false;
  const auto add = [](std::string& list, const Seat& seat) {
    if (list.size() < 200) list += (list.empty() ? "" : ", ") + seat.address;
  };
  for (const Seat& seat : latest_->seats) {
    if (seat.id == own_.id || has_ended(seat.id)) continue;
    const Report* const report = heard(seat.id);
    if (report == nullptr && seat.address == own_.address) {
      has_predecessor = true;
    } else if (report == nullptr) {
      add(silent, seat);
    } else if (!hear_each_other(own_, *report)) {
      add(deaf, seat);
    } else if (!report->seeks()) {
      add(busy, seat);
    }
  }
  const std::string of = "of the job's " + std::to_string(latest_->seats.size()) + " members, ";
  if (!silent.empty()) {
    return of + "this rank does not hear those at " + silent +
           (own_.formed ? ", and no minority goes on"
                        : ", which must be able to reach it at " + own_.address);
  }
  if (!deaf.empty()) return of + "those at " + deaf + " do not hear this rank";
  if (!busy.empty()) return of + "those at " + busy + " have not come to the end of a step";
  if (has_predecessor) {
    return of + "the one that had this rank's address has vanished, and no minority goes on: " +
           "start the job again from a checkpoint";
  }
  if (own_.stance == Stance::WantsMore) {
    return "the job has " + std::to_string(latest_->seats.size()) +
           " ranks, fewer than min_ranks: start more, and let them join " + own_.address;
  }
  return "too few of the ranks hear each other";
}

}  // namespace tersum::elastic
