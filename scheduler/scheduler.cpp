#include "scheduler/scheduler.hpp"

#include <algorithm>
#include <compare>
#include <limits>
#include <map>
#include <string>
#include <unordered_map>
#include <utility>

#include "tersum/error.hpp"

namespace tersum::scheduler {
namespace {

/// Place in the ready queue. `order` counts readiness, so no two slices have the same place.
struct Place {
  int priority = 0;  ///< 0 for all under Policy::Fifo
  std::uint64_t order = 0;
  friend auto operator<=>(const Place&, const Place&) = default;
};

/// A slice without a record is idle: not ready, not started by a peer.
enum class Phase { Announced, Waiting, InFlight };

struct Record {
  Phase phase = Phase::Announced;  ///< Announced: a peer has started it, it is not ready here
  Place place;
  std::size_t bytes = 0;
};

std::string name_of(SliceId slice) {
  return "slice " + std::to_string(slice);
}

}  // namespace

struct Scheduler::State {
  State() = default;
  State(const State&) = delete;
  State& operator=(const State&) = delete;
  ~State() {
    if (backlog() > 0 && shared) shared->line_.remove(this);
  }

  SchedulerOptions options;
  std::unordered_map<SliceId, Record> records;
  std::map<Place, SliceId> waiting;           ///< most urgent first
  std::map<std::uint64_t, SliceId> by_order;  ///< the same slices, longest ready first
  std::map<Place, SliceId> started_by_peer;   ///< those of them that a peer has started
  std::uint64_t next_order = 0;
  std::size_t waiting_bytes = 0;
  std::size_t in_flight_bytes = 0;
  std::shared_ptr<SharedCredit> shared;  ///< has this in its line while it has a backlog
  std::function<void()> wake;

  std::size_t backlog() const { return waiting_bytes + in_flight_bytes; }

  /// A scheduler with nothing in flight never waits for another, whose slices may be ones that its
  /// peers submit only after they have got these.
  bool credit_left() const {
    std::size_t taken = in_flight_bytes;
    if (shared && taken > 0)
      for (auto other = shared->line_.begin(); *other != this; ++other)
        taken += (*other)->backlog();
    return taken < options.credit_bytes;
  }

  /// Tells those behind it that it has given credit back, and leaves the line if it `is_done`.
  void make_way(bool is_done) {
    if (!shared) return;
    const auto own = std::ranges::find(shared->line_, this);
    if (own == shared->line_.end()) return;
    for (auto other = std::next(own); other != shared->line_.end(); ++other)
      if (!(*other)->waiting.empty()) (*other)->wake();
    if (is_done) shared->line_.erase(own);
  }

  /// How many slices that became ready after the longest waiting one have been granted already:
  /// all that became ready since, without those that wait still. No waiting slice has been
  /// overtaken more often, because whatever overtook a younger one overtook this one as well.
  std::uint64_t overtaken() const { return next_order - by_order.begin()->first - waiting.size(); }

  SliceId choose_with_credit() const {
    if (overtaken() >= options.overtakes) return by_order.begin()->second;
    return waiting.begin()->second;
  }

  void grant(SliceId slice) {
    Record& record = records.at(slice);
    waiting.erase(record.place);
    by_order.erase(record.place.order);
    started_by_peer.erase(record.place);
    record.phase = Phase::InFlight;
    waiting_bytes -= record.bytes;
    in_flight_bytes += record.bytes;
  }
};

Scheduler::Scheduler(const SchedulerOptions& options) : state_(std::make_unique<State>()) {
  state_->options = options;
  set_credit(options.credit_bytes);
}

Scheduler::~Scheduler() = default;
Scheduler::Scheduler(Scheduler&&) noexcept = default;
Scheduler& Scheduler::operator=(Scheduler&&) noexcept = default;

void Scheduler::on_ready(SliceId slice, int priority, std::size_t bytes) {
  State& s = *state_;
  const auto found = s.records.find(slice);
  const bool announced = found != s.records.end();
  if (announced && found->second.phase != Phase::Announced) {
    throw Error(Code::InvalidState,
                name_of(slice) + " became ready again while it is " +
                    (found->second.phase == Phase::Waiting ? "waiting" : "in flight") +
                    "; it must be done before its next round");
  }
  if (bytes > std::numeric_limits<std::size_t>::max() - s.waiting_bytes - s.in_flight_bytes) {
    throw Error(Code::InvalidArgument,
                name_of(slice) + " has " + std::to_string(bytes) +
                    " bytes, more than can be counted with those that wait or are in flight");
  }
  const Place place{s.options.policy == Policy::Fifo ? 0 : priority, s.next_order++};
  s.records[slice] = {Phase::Waiting, place, bytes};
  s.waiting.emplace(place, slice);
  s.by_order.emplace(place.order, slice);
  if (announced) s.started_by_peer.emplace(place, slice);
  if (s.shared && s.backlog() == 0 && bytes > 0) s.shared->line_.push_back(&s);
  s.waiting_bytes += bytes;
}

void Scheduler::on_arrival(SliceId slice) {
  State& s = *state_;
  const auto [found, idle] = s.records.try_emplace(slice);
  if (!idle && found->second.phase == Phase::Waiting) {
    s.started_by_peer.emplace(found->second.place, slice);
  }
}

std::optional<Grant> Scheduler::next() {
  State& s = *state_;
  Grant grant;
  if (s.waiting.empty()) return std::nullopt;
  if (s.credit_left()) {
    grant = {s.choose_with_credit(), false};
  } else if (!s.started_by_peer.empty()) {
    grant = {s.started_by_peer.begin()->second, true};
  } else {
    return std::nullopt;
  }
  s.grant(grant.slice);
  return grant;
}

void Scheduler::on_done(SliceId slice) {
  State& s = *state_;
  const auto found = s.records.find(slice);
  if (found == s.records.end() || found->second.phase != Phase::InFlight) {
    throw Error(Code::InvalidState, name_of(slice) +
                                        " is reported as done but is not in flight; report each "
                                        "granted slice once");
  }
  s.in_flight_bytes -= found->second.bytes;
  s.records.erase(found);
  s.make_way(s.backlog() == 0);
}

void Scheduler::share_credit(std::shared_ptr<SharedCredit> shared, std::function<void()> wake) {
  state_->make_way(true);
  state_->shared = std::move(shared);
  state_->wake = std::move(wake);
}

void Scheduler::set_credit(std::size_t bytes) {
  if (bytes == 0) {
    throw Error(Code::InvalidArgument,
                "credit_bytes is 0, so nothing could be sent; give at least 1");
  }
  state_->options.credit_bytes = bytes;
}

void Scheduler::reset() {
  State& s = *state_;
  s.make_way(true);
  s.records.clear();
  s.waiting.clear();
  s.by_order.clear();
  s.started_by_peer.clear();
  s.next_order = s.waiting_bytes = s.in_flight_bytes = 0;
}

std::size_t Scheduler::in_flight_bytes() const noexcept {
  return state_->in_flight_bytes;
}
std::size_t Scheduler::waiting_count() const noexcept {
  return state_->waiting.size();
}

Policy parse_policy(std::string_view text) {
  if (text == "priority") return Policy::Priority;
  if (text == "fifo") return Policy::Fifo;
  if (text == "dear") return Policy::Dear;
  throw Error(Code::InvalidArgument,
              "unknown policy '" + std::string(text) + "'; choose 'priority', 'fifo' or 'dear'");
}

}  // namespace tersum::scheduler
