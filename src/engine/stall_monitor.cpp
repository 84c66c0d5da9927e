#include "src/engine/stall_monitor.hpp"

#include <fmt/format.h>

#include <algorithm>

#include "src/engine/engine.hpp"
#include "src/engine/failure_propagator.hpp"
#include "src/engine/notice.hpp"

namespace tersum::runtime {
namespace {

using namespace std::chrono_literals;

constexpr Clock::duration kPace = 1s;  // looks at an operation that waits
constexpr Clock::duration kLeastPace = 5ms;
// For peers to let go of a failed operation's buffers; a failed job has no time for that.
constexpr Clock::duration kDrainGrace = 1s, kLastDrainGrace = 100ms;
constexpr Clock::duration kLeaveGrace = 2s;  // for data of a rank that has left to arrive
constexpr Clock::duration kPause = 2s;       // a timer that is so late: the process has stood still
// Ticks are short and apart, so that the engine has time to end very many operations. The gap also
// keeps an operation that is overdue when it is first watched from looking like a pause.
constexpr int kMostLooks = 1024;
constexpr Clock::duration kBetweenTicks = 5ms;
constexpr std::size_t kMostAnswers = 8;  // that are kept of one operation
constexpr int kLastRounds = 100;         // of messages, before a rank is called hung

std::string seconds_text(Clock::duration duration) {
  return fmt::format("{:.1f} s", std::chrono::duration<double>(duration).count());
}

std::chrono::milliseconds in_milliseconds(Clock::duration duration) {
  return std::chrono::duration_cast<std::chrono::milliseconds>(duration);
}

}  // namespace

StallMonitor::StallMonitor(Engine& engine, const Tables& tables, FailurePropagator& failures,
                           int rank)
    : engine_(engine),
      tables_(tables),
      failures_(failures),
      rank_(rank),
      stall_warning_(engine.options().stall_warning),
      ticker_(engine.context()),
      heard_(engine.options().hosts.size()) {}

// ---- when to look ----

void StallMonitor::watch(Operation& operation) {
  operation.line_ = &operation.group().line_of(operation.key_);
  excuse(operation, operation.started_ + operation.paused_, resumed_);  // if it has been queued
  operation.due_ =
      agenda_.emplace_hint(agenda_.end(), operation.started_ + pace(operation), &operation);
  schedule_tick();
}

void StallMonitor::on_start(Operation& operation) {
  operation.is_in_flight_ = true;
  begin_wait();
}

void StallMonitor::begin_wait() noexcept {
  waits_.begin(Clock::now(), engine_.counters().steps());
  try {
    if (on_begin_wait_) on_begin_wait_();
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): monitoring never fails a call
  }
}

void StallMonitor::unwatch(Operation& operation) {
  agenda_.erase(operation.due_);
  if (operation.line_->front == &operation) operation.line_->front = nullptr;
}

void StallMonitor::drain(Operation& operation) {
  look_later(operation, Clock::now() + drain_grace());
}

void StallMonitor::look_later(Operation& operation, Clock::time_point when) {
  auto entry = agenda_.extract(operation.due_);
  entry.key() = when;
  operation.due_ = agenda_.insert(agenda_.end(), std::move(entry));
  schedule_tick();
}

void StallMonitor::schedule_tick() {
  if (agenda_.empty()) return;
  const auto when = std::max(agenda_.begin()->first, ticked_ + kBetweenTicks);
  if (when >= tick_at_) return;
  tick_at_ = when;
  ticker_.expires_at(tick_at_);
  ticker_.async_wait([this](const boost::system::error_code& error) {
    if (error) return;
    const auto due = std::exchange(tick_at_, Clock::time_point::max()), now = Clock::now();
    if (now - due > kPause) make_up_for_pause(due, now);
    tick();
  });
}

void StallMonitor::tick() {
  const auto now = ticked_ = Clock::now();
  check_answers(now);
  for (int look = 0; look < kMostLooks && !agenda_.empty() && agenda_.begin()->first <= now; ++look)
    look_at(*agenda_.begin()->second, now);
  schedule_tick();
}

/// A scheduler suspends all ranks of a job together: that time is nobody's fault.
void StallMonitor::make_up_for_pause(Clock::time_point from, Clock::time_point to) {
  unanswered_.clear();
  resumed_ = to;
  for (const auto& [key, operation] : tables_.active)
    if (operation->started_ <= from) excuse(*operation, from, to);
}

/// The time between `from` and `to` does not count for the operation's timeout or its warnings.
void StallMonitor::excuse(Operation& operation, Clock::time_point from, Clock::time_point to) {
  if (to <= from || operation.deadline_ > Clock::time_point::max() - (to - from)) return;
  operation.paused_ += to - from;
  operation.deadline_ += to - from;
  operation.moved_ = to;
}

/// Short enough that answers are there before a deadline or a warning.
Clock::duration StallMonitor::pace(const Operation& operation) const {
  Clock::duration pace = std::min(kPace, (operation.deadline_ - operation.started_) / 2);
  if (stall_warning_.count() > 0)
    pace = std::min<Clock::duration>(pace, Clock::duration(stall_warning_) / 2);
  return std::max(pace, kLeastPace);
}

Clock::duration StallMonitor::drain_grace() const {
  return failures_.job_failure().is_ok() ? kDrainGrace : kLastDrainGrace;
}

void StallMonitor::look_at(Operation& operation, Clock::time_point now) {
  const auto self = operation.shared_from_this();
  const auto step = pace(operation);
  if (!operation.cause_.is_ok()) {
    look_later(operation, std::max(now + step, operation.failed_at_ + drain_grace()));
    if (now >= operation.failed_at_ + drain_grace()) let_go(operation);
    return;
  }
  if (operation.queue_moved != nullptr)
    excuse(operation, operation.started_ + operation.paused_, *operation.queue_moved);
  excuse(operation, operation.started_ + operation.paused_,
         std::min(now, operation.group().excused_until.load()));
  if (now >= operation.deadline_) {
    look_later(operation, now + step);
    return time_out(operation);
  }
  const auto since = std::max(operation.started_, operation.line_->moved);
  const bool waits = now >= since + step;
  look_later(operation, std::min((waits ? now : since) + step, operation.deadline_));
  if (waits) look_at_waiting(operation, now - since);
}

/// Failed, and its peers still hold its buffers.
void StallMonitor::let_go(Operation& operation) {
  if (operation.awaits_verdict_) return;
  const auto requests = operation.in_flight_;
  for (const TransferRequest* request : requests)
    if (!request->complete)
      engine_.transport().disconnect(operation.group().world(request->peer), operation.cause_);
}

void StallMonitor::time_out(Operation& operation) {
  const auto limit = in_milliseconds(operation.deadline_ - operation.paused_ - operation.started_);
  const std::string text = operation.name() + " did not end within the timeout of " +
                           std::to_string(limit.count()) + " ms" + reason_of(operation);
  failures_.fail_group(operation.group(),
                       Status(Code::Timeout, text, std::string(to_string(operation.stage()))),
                       true);
}

void StallMonitor::look_at_waiting(Operation& operation, Clock::duration waited) {
  Line& line = *operation.line_;
  if (line.front == nullptr || operation.key_.operation < line.front->key_.operation)
    line.front = &operation;
  if (line.front != &operation) return;
  const auto now = Clock::now();
  Group& group = operation.group();
  if (operation.undecided_) {  // anybody who is still there can end that
    const auto gone = [&](int world) {
      const auto left = failures_.left().find(world);
      return world == rank_ ||
             (left != failures_.left().end() && now - left->second >= kLeaveGrace);
    };
    if (group.size() > 1 && std::ranges::all_of(group.members(), gone))
      failures_.fail_group(
          group, failures_.has_left(group, operation.key_, group.world(group.rank() == 0 ? 1 : 0)),
          true);
    return;
  }
  for (const int member : operation.awaited(false)) {
    const auto left = failures_.left().find(group.world(member));
    if (left == failures_.left().end()) continue;
    if (now - std::max(left->second, operation.started_) < kLeaveGrace) continue;
    return failures_.close_group(group, failures_.has_left(group, operation.key_, left->first));
  }
  // Slow is not stalled.
  if (std::exchange(operation.transfers_seen_, operation.transfers_ended_) !=
      operation.transfers_ended_)
    operation.moved_ = now;
  waited = std::min(waited, now - operation.moved_);
  const Clock::duration warning = stall_warning_;
  const bool warn = warning.count() > 0 && waited >= std::max(warning, 2 * line.warned);
  if (warn) {
    line.warned = waited;
    engine_.logger().warn(operation.call_name() + " has waited for " + seconds_text(waited) +
                          reason_of(operation));
  }
  ask(operation, warn ? in_milliseconds(waited) : 0ms);
}

void StallMonitor::on_end(Operation& operation) noexcept {
  const auto now = Clock::now();
  Line& line = *operation.line_;
  if (line.front == &operation) {
    if (line.warned.count() > 0 && operation.cause_.is_ok()) {
      try {
        engine_.logger().warn(operation.call_name() + " resumed after " +
                              seconds_text(now - std::max(operation.started_, line.moved)));
      } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): only a log line is lost
      }
    }
    line.front = nullptr;
    line.warned = {};
  }
  line.moved = now;
  ++calls_;
  operation.link_meter_.reset();
  if (std::exchange(operation.is_in_flight_, false)) waits_.end(now);
  last_call_ = {operation.signature_.kind, operation.key_.operation & ~kPointToPoint, now};
  agenda_.erase(operation.due_);
}

// ---- questions and answers ----

void StallMonitor::on_message(int peer, CallKind kind, std::uint64_t number) {
  if (static_cast<std::size_t>(peer) < heard_.size())
    heard_[static_cast<std::size_t>(peer)] = {kind, number, Clock::now()};
}

void StallMonitor::on_question(int peer, const transport::Envelope& envelope) {
  transport::Key key = envelope.key;
  key.hop = 0;
  const auto waited = std::min<std::uint64_t>(envelope.note[1], kLongestWait.count());
  questions_.push_back({peer, key, static_cast<CallKind>(envelope.note[0] & 0xff),
                        std::chrono::milliseconds(waited)});
}

void StallMonitor::answer_questions() {
  for (const Question& question : std::exchange(questions_, {})) answer(question);
}

/// Why it waits, as the end of a sentence.
std::string StallMonitor::reason_of(const Operation& operation) {
  if (operation.undecided_) return "; it waits for a message of any rank";
  const Group& group = operation.group();
  std::string text;
  if (operation.inquiry_)
    for (const auto& [world, answer] : operation.inquiry_->answers)
      text += (text.empty() ? ": rank " : "; rank ") + std::to_string(world) + " " + answer.text;
  if (!text.empty()) return text;
  for (const int rank : operation.awaited(true))
    text += (text.empty() ? "; it waits for rank " : ", ") + std::to_string(group.world(rank));
  return text;
}

/// Asks the ranks that it waits for. `waited`: that has been logged here, so they log it, too.
void StallMonitor::ask(Operation& operation, std::chrono::milliseconds waited) {
  const auto now = Clock::now();
  const auto step = pace(operation);
  if (!operation.inquiry_) operation.inquiry_ = std::make_unique<Inquiry>();
  Inquiry& inquiry = *operation.inquiry_;
  if (now - inquiry.asked < step / 2 && waited.count() == 0) return;
  inquiry.asked = now;
  std::erase_if(inquiry.answers,
                [&](const auto& entry) { return now - entry.second.heard > 2 * step; });
  for (const int member : operation.awaited(false)) {
    const int world = operation.group().world(member);
    if (world == rank_ || failures_.left().contains(world)) continue;
    unanswered_.try_emplace(world, now);
    send_notice(engine_.transport(), world, operation.key_, kQuestionHop,
                {static_cast<std::uint64_t>(operation.signature_.kind),
                 static_cast<std::uint64_t>(waited.count())},
                {});
  }
}

void StallMonitor::answer(const Question& question) {
  const auto say = [&](int about, const std::string& text) {
    send_notice(engine_.transport(), question.peer, question.key, kAnswerHop,
                {static_cast<std::uint64_t>(about)}, text.substr(0, kLargestAnswer));
  };
  const auto it = tables_.active.find(question.key);
  if (it != tables_.active.end() && it->second->cause_.is_ok()) {
    Operation& operation = *it->second;
    say(rank_, {});
    ask(operation);
    operation.inquiry_->askers.insert(question.peer);
    for (const auto& [about, answer] : operation.inquiry_->answers)
      if (about != question.peer) say(about, answer.text);
    return;
  }
  const auto group = tables_.groups.find(question.key.communicator);
  std::string text = group != tables_.groups.end()
                         ? group->second->missing(question.key, question.kind)
                     : tables_.closed_groups.contains(question.key.communicator)
                         ? "has destroyed the communicator"
                         : "has not made the communicator yet";
  if (!text.empty()) {
    text += last_call();
    if (question.waited.count() > 0) log_late(question, text);
  }
  say(rank_, text);
}

std::string StallMonitor::last_call() const {
  if (!tables_.active.empty()) {
    const Operation& oldest = *tables_.active.begin()->second;
    return "; it is in " + oldest.call_name() + " since " +
           seconds_text(Clock::now() - oldest.started_);
  }
  if (last_call_.ended == Clock::time_point()) return "; it has made no call yet";
  return std::string("; its last call, ") + to_string(last_call_.kind) + " #" +
         std::to_string(last_call_.number) + ", ended " +
         seconds_text(Clock::now() - last_call_.ended) + " ago";
}

Activity StallMonitor::activity() const {
  const auto now = Clock::now();
  const auto seconds = [](Clock::duration time) {
    return std::chrono::duration<double>(time).count();
  };
  Activity all{.calls = calls_, .failure = failures_.job_failure()};
  all.busy_seconds = waits_.seconds_until(now);
  for (const auto& [rank, when] : failures_.left()) all.left.insert(rank);
  const auto past = [&](const LastCall& call) {
    return Activity::Call{to_string(call.kind) + number_text(call.number),
                          seconds(now - call.ended)};
  };
  if (last_call_.ended != Clock::time_point()) all.last_call = past(last_call_);
  for (std::size_t peer = 0; peer < heard_.size(); ++peer)
    if (heard_[peer].ended != Clock::time_point())
      all.heard[static_cast<int>(peer)] = past(heard_[peer]);
  const Operation* oldest = nullptr;
  for (const auto& [key, operation] : tables_.active) {
    if (!operation->is_in_flight_) continue;
    if (oldest == nullptr || operation->started_ < oldest->started_) oldest = operation.get();
    if (operation->inquiry_)
      for (const auto& [rank, answer] : operation->inquiry_->answers) all.late[rank] = answer.text;
  }
  if (oldest == nullptr) return all;
  all.call = {oldest->described(), seconds(now - oldest->started_)};
  for (const int member : oldest->awaited(false)) all.awaited.insert(oldest->group().world(member));
  return all;
}

/// Others wait for this rank, and have logged it. They ask one after another: one line is enough.
void StallMonitor::log_late(const Question& question, const std::string& text) {
  const auto now = Clock::now();
  if (stall_warning_.count() == 0 || now - late_logged_ < stall_warning_ / 2) return;
  late_logged_ = now;
  engine_.logger().warn("others have waited for " + seconds_text(question.waited) + ": this rank " +
                        text);
}

/// Rank `about` of the world has not done what the operation waits for, says `peer`; nothing is
/// missing there if `text` is empty.
void StallMonitor::on_answer(const transport::Key& key, int peer, int about, std::string text) {
  const auto it = tables_.active.find(key);
  if (it == tables_.active.end() || !it->second->inquiry_) return;
  Operation& operation = *it->second;
  auto& answers = operation.inquiry_->answers;
  if (text.empty()) {
    answers.erase(peer);
    return;
  }
  if (about == rank_ || operation.group().index_of(about) < 0) return;
  if (!answers.contains(about) && answers.size() == kMostAnswers) return;
  const auto now = Clock::now();
  Inquiry::Answer& answer = answers[about];
  const bool is_news = now - answer.heard > pace(operation) / 2;
  answer = {std::move(text), now};
  if (!is_news) return;
  for (const int asker : operation.inquiry_->askers)
    if (asker != peer && asker != about)
      send_notice(engine_.transport(), asker, key, kAnswerHop, {static_cast<std::uint64_t>(about)},
                  answer.text);
}

/// While rank 0 counts heartbeats, it says who hangs. Without it, who does not answer does.
void StallMonitor::check_answers(Clock::time_point now) {
  if (failures_.has_root()) return unanswered_.clear();
  const auto silent = [&] {
    return std::ranges::find_if(unanswered_, [&](const auto& entry) {
      return now - entry.second > engine_.heartbeat_timeout();
    });
  };
  if (silent() == unanswered_.end()) return;
  // If this process was held up, answers are waiting.
  for (int round = 0; round < kLastRounds && engine_.transport().progress(); ++round) {
  }
  const auto hung = silent();
  if (hung == unanswered_.end()) return;
  const int rank = hung->first;
  unanswered_.erase(hung);
  failures_.lose_peer(Status(Code::PeerLost,
                             "rank " + std::to_string(rank) + " hangs (no sign of life for " +
                                 seconds_text(engine_.heartbeat_timeout()) + ")",
                             {}, rank));
}

}  // namespace tersum::runtime
