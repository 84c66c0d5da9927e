// What the engine does with time: deadlines, and operations that wait for a rank that does not
// come. It asks the ranks that it waits for what they have done; who waits as well asks on, and
// passes on what it hears. So every rank can name the one that is late, whatever way the messages
// take.
#include <algorithm>
#include <cstdio>

#include "src/engine/engine.hpp"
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
constexpr std::size_t kMostAnswers = 8;      // that are kept of one operation
constexpr int kLastRounds = 100;             // of messages, before a rank is called hung

std::string seconds_text(Clock::duration duration) {
  char text[32];
  std::snprintf(text, sizeof(text), "%.1f s", std::chrono::duration<double>(duration).count());
  return text;
}

std::chrono::milliseconds in_milliseconds(Clock::duration duration) {
  return std::chrono::duration_cast<std::chrono::milliseconds>(duration);
}

}  // namespace

// ---- when to look ----

void Engine::look_later(Operation& operation, Clock::time_point when) {
  auto entry = agenda_.extract(operation.due_);
  entry.key() = when;
  operation.due_ = agenda_.insert(agenda_.end(), std::move(entry));
  schedule_tick();
}

void Engine::schedule_tick() {
  if (agenda_.empty() || agenda_.begin()->first >= tick_at_) return;
  tick_at_ = agenda_.begin()->first;
  ticker_.expires_at(tick_at_);
  ticker_.async_wait([this](const boost::system::error_code& error) {
    if (error) return;
    const auto due = std::exchange(tick_at_, Clock::time_point::max()), now = Clock::now();
    if (now - due > kPause) make_up_for_pause(due, now);
    tick();
  });
}

void Engine::tick() {
  const auto now = Clock::now();
  check_answers(now);
  while (!agenda_.empty() && agenda_.begin()->first <= now) look_at(*agenda_.begin()->second, now);
  schedule_tick();
}

/// A scheduler suspends all ranks of a job together: that time is nobody's fault.
void Engine::make_up_for_pause(Clock::time_point from, Clock::time_point to) {
  unanswered_.clear();
  for (const auto& [key, operation] : active_) {
    if (operation->started_ > from || operation->deadline_ > Clock::time_point::max() - (to - from))
      continue;
    operation->paused_ += to - from;
    operation->deadline_ += to - from;
    operation->moved_ = to;
  }
}

/// Short enough that answers are there before a deadline or a warning.
Clock::duration Engine::pace(const Operation& operation) const {
  Clock::duration pace = std::min(kPace, (operation.deadline_ - operation.started_) / 2);
  if (options_.stall_warning.count() > 0)
    pace = std::min<Clock::duration>(pace, Clock::duration(options_.stall_warning) / 2);
  return std::max(pace, kLeastPace);
}

Clock::duration Engine::drain_grace() const {
  return job_failure_.is_ok() ? kDrainGrace : kLastDrainGrace;
}

void Engine::look_at(Operation& operation, Clock::time_point now) {
  const auto self = operation.shared_from_this();
  const auto step = pace(operation);
  if (!operation.cause_.is_ok()) {
    look_later(operation, std::max(now + step, operation.failed_at_ + drain_grace()));
    if (now >= operation.failed_at_ + drain_grace()) let_go(operation);
    return;
  }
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
void Engine::let_go(Operation& operation) {
  if (operation.awaits_verdict_) return;
  const auto requests = operation.in_flight_;
  for (const TransferRequest* request : requests)
    if (!request->complete)
      transport_->disconnect(operation.group().world(request->peer), operation.cause_);
}

void Engine::time_out(Operation& operation) {
  const auto limit = in_milliseconds(operation.deadline_ - operation.paused_ - operation.started_);
  const std::string text = operation.name() + " did not end within the timeout of " +
                           std::to_string(limit.count()) + " ms" + reason_of(operation);
  fail_group(operation.group(),
             Status(Code::Timeout, text, std::string(to_string(operation.stage()))), true);
}

void Engine::look_at_waiting(Operation& operation, Clock::duration waited) {
  Line& line = *operation.line_;
  if (line.front == nullptr || operation.key_.operation < line.front->key_.operation)
    line.front = &operation;
  if (line.front != &operation) return;
  const auto now = Clock::now();
  Group& group = operation.group();
  if (operation.undecided_) {  // anybody who is still there can end that
    const auto gone = [&](int world) {
      const auto left = left_.find(world);
      return world == rank_ || (left != left_.end() && now - left->second >= kLeaveGrace);
    };
    if (group.size() > 1 && std::ranges::all_of(group.members(), gone))
      fail_group(group, has_left(group, operation.key_, group.world(group.rank() == 0 ? 1 : 0)),
                 true);
    return;
  }
  for (const int member : operation.awaited(false)) {
    const auto left = left_.find(group.world(member));
    if (left == left_.end()) continue;
    if (now - std::max(left->second, operation.started_) < kLeaveGrace) continue;
    return fail_group(group, has_left(group, operation.key_, left->first), true);
  }
  // Slow is not stalled.
  if (std::exchange(operation.transfers_seen_, operation.transfers_ended_) !=
      operation.transfers_ended_)
    operation.moved_ = now;
  waited = std::min(waited, now - operation.moved_);
  const Clock::duration warning = options_.stall_warning;
  const bool warn = warning.count() > 0 && waited >= std::max(warning, 2 * line.warned);
  if (warn) {
    line.warned = waited;
    logger_.warn(operation.call_name() + " has waited for " + seconds_text(waited) +
                 reason_of(operation));
  }
  ask(operation, warn ? in_milliseconds(waited) : 0ms);
}

/// It has ended.
void Engine::leave_line(Operation& operation) noexcept {
  const auto now = Clock::now();
  Line& line = *operation.line_;
  if (line.front == &operation) {
    if (line.warned.count() > 0 && operation.cause_.is_ok()) {
      try {
        logger_.warn(operation.call_name() + " goes on after " +
                     seconds_text(now - std::max(operation.started_, line.moved)));
      } catch (const std::bad_alloc&) {  // a lost log line must not end a job
      }
    }
    line.front = nullptr;
    line.warned = {};
  }
  line.moved = now;
  ++calls_;
  if (std::exchange(operation.is_in_flight_, false) && --in_flight_ == 0)
    busy_ += now - busy_since_;
  last_call_ = {operation.signature_.kind, operation.key_.operation & ~kPointToPoint, now};
  agenda_.erase(operation.due_);
}

// ---- questions and answers ----

/// Why it waits, as the end of a sentence.
std::string Engine::reason_of(const Operation& operation) const {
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
void Engine::ask(Operation& operation, std::chrono::milliseconds waited) {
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
    if (world == rank_ || left_.contains(world)) continue;
    unanswered_.try_emplace(world, now);
    send_notice(world, operation.key_, kQuestionHop,
                {static_cast<std::uint64_t>(operation.signature_.kind),
                 static_cast<std::uint64_t>(waited.count())},
                {});
  }
}

void Engine::answer(const Question& question) {
  const auto say = [&](int about, const std::string& text) {
    send_notice(question.peer, question.key, kAnswerHop, {static_cast<std::uint64_t>(about)},
                text.substr(0, kLargestAnswer));
  };
  const auto it = active_.find(question.key);
  if (it != active_.end() && it->second->cause_.is_ok()) {
    Operation& operation = *it->second;
    say(rank_, {});
    ask(operation);
    operation.inquiry_->askers.insert(question.peer);
    for (const auto& [about, answer] : operation.inquiry_->answers)
      if (about != question.peer) say(about, answer.text);
    return;
  }
  const auto group = groups_.find(question.key.communicator);
  std::string text = group != groups_.end() ? group->second->missing(question.key, question.kind)
                     : closed_groups_.contains(question.key.communicator)
                         ? "has destroyed the communicator"
                         : "has not made the communicator yet";
  if (!text.empty()) {
    text += last_call();
    if (question.waited.count() > 0) log_late(question, text);
  }
  say(rank_, text);
}

std::string Engine::last_call() const {
  if (!active_.empty()) {
    const Operation& oldest = *active_.begin()->second;
    return "; it is in " + oldest.call_name() + " since " +
           seconds_text(Clock::now() - oldest.started_);
  }
  if (last_call_.ended == Clock::time_point()) return "; it has made no call yet";
  return std::string("; its last call, ") + to_string(last_call_.kind) + " #" +
         std::to_string(last_call_.number) + ", ended " +
         seconds_text(Clock::now() - last_call_.ended) + " ago";
}

Activity Engine::activity() const {
  const auto now = Clock::now();
  const auto seconds = [](Clock::duration time) {
    return std::chrono::duration<double>(time).count();
  };
  Activity all{.calls = calls_, .failure = job_failure_};
  all.busy_seconds = seconds(in_flight_ > 0 ? busy_ + (now - busy_since_) : busy_);
  for (const auto& [rank, when] : left_) all.left.insert(rank);
  const auto past = [&](const LastCall& call) {
    return Activity::Call{to_string(call.kind) + number_text(call.number), seconds(now - call.ended)};
  };
  if (last_call_.ended != Clock::time_point()) all.last_call = past(last_call_);
  for (std::size_t peer = 0; peer < heard_.size(); ++peer)
    if (heard_[peer].ended != Clock::time_point())
      all.heard[static_cast<int>(peer)] = past(heard_[peer]);
  const Operation* oldest = nullptr;
  for (const auto& [key, operation] : active_) {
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
void Engine::log_late(const Question& question, const std::string& text) {
  const auto now = Clock::now();
  if (options_.stall_warning.count() == 0 || now - late_logged_ < options_.stall_warning / 2)
    return;
  late_logged_ = now;
  logger_.warn("others have waited for " + seconds_text(question.waited) + ": this rank " + text);
}

/// Rank `about` of the world has not done what the operation waits for, says `peer`; nothing is
/// missing there if `text` is empty.
void Engine::learn(const transport::Key& key, int peer, int about, std::string text) {
  const auto it = active_.find(key);
  if (it == active_.end() || !it->second->inquiry_) return;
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
      send_notice(asker, key, kAnswerHop, {static_cast<std::uint64_t>(about)}, answer.text);
}

/// While rank 0 counts heartbeats, it says who hangs. Without it, who does not answer does.
void Engine::check_answers(Clock::time_point now) {
  if (has_root()) return unanswered_.clear();
  const auto silent = [&] {
    return std::ranges::find_if(unanswered_, [&](const auto& entry) {
      return now - entry.second > options_.heartbeat_timeout;
    });
  };
  if (silent() == unanswered_.end()) return;
  // If this process was held up, answers are waiting.
  for (int round = 0; round < kLastRounds && transport_->progress(); ++round) {
  }
  const auto hung = silent();
  if (hung == unanswered_.end()) return;
  const int rank = hung->first;
  unanswered_.erase(hung);
  lose_peer(Status(Code::PeerLost,
                   "rank " + std::to_string(rank) + " hangs (no sign of life for " +
                       seconds_text(options_.heartbeat_timeout) + ")",
                   {}, rank));
}

}  // namespace tersum::runtime
