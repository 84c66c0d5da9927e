#include "src/engine/engine.hpp"

#include <algorithm>
#include <map>

#include <boost/asio/post.hpp>

#include "src/engine/notice.hpp"

namespace tersum::runtime {
namespace {

constexpr auto kVerdictGrace =
    std::chrono::milliseconds(150);  // for rank 0 to name the first cause

}  // namespace

// ---- failures ----

void Engine::fail_operation(Group& group, const transport::Key& key, const Status& status,
                            bool tell_others) {
  std::vector<std::shared_ptr<Operation>> concerned;
  for (const auto& [other, operation] : of_operation(active_, group.id(), key.operation))
    if (group.fail_together(other, key)) concerned.push_back(operation);
  if (tell_others) tell(group, key, status);
  for (auto& operation : concerned) operation->fail(status);
  if (concerned.empty() && !group.has_started(key)) group.doomed.emplace(key, status);
  group.on_operation_failed(key, status);
}

void Engine::forget(std::uint32_t group, std::uint64_t number) {
  const auto it = groups_.find(group);
  const bool is_over = it != groups_.end() && !it->second->failure().is_ok();
  // Other pairs have messages of the same number.
  if ((number & kPointToPoint) != 0 && !is_over) return;
  transport_->drop(group, number);
  const auto unread = of_operation(early_, group, number);
  early_.erase(unread.begin(), unread.end());
  std::erase_if(notices_in_, [&](const auto& reader) {  // these have been dropped as well
    const auto& key = reader->envelope.key;
    return !reader->posted && key.communicator == group && key.operation == number;
  });
}

/// The messages of one operation. Sends and receives of all pairs share their numbers, so what has
/// arrived for one of them cannot be released by number; it is one message at most.
void Engine::forget(const transport::Key& key) {
  if (key.operation & kPointToPoint)
    early_.erase(key);
  else
    forget(key.communicator, key.operation);
}

void Engine::fail_group(Group& group, const Status& status, bool tell_others) {
  if (!group.set_failure(status)) return;
  if (status.code() == Code::Timeout || status.code() == Code::PeerLost) alarm_->complete(status);
  if (status.rank() != rank_ && !std::ranges::count(blamed_, status.rank(), &Status::rank))
    blamed_.push_back(status);
  std::vector<std::shared_ptr<Operation>> concerned;
  for (const auto& [key, operation] : of_group(active_, group.id())) concerned.push_back(operation);
  const transport::Key everything{group.id(), 0, kWholeGroup, 0};
  if (tell_others) tell(group, everything, status);
  for (auto& operation : concerned) {
    if (operation->awaits_verdict_) {
      operation->awaits_verdict_ = false;
      operation->cause_ =
          status.at(operation->name() + ", " + std::string(to_string(operation->stage())));
      operation->finish_if_quiet();
    } else {
      operation->fail(status);
    }
  }
  group.on_operation_failed(everything, status);
  std::set<std::uint64_t> unread;  // the senders wait for us to let go
  for (const auto& [key, arrivals] : of_group(early_, group.id())) unread.insert(key.operation);
  for (const std::uint64_t operation : unread) forget(group.id(), operation);
}

void Engine::fail_everything(const Status& cause) {
  if (!job_failure_.is_ok()) return;
  job_failure_ = cause;
  logger_.debug("the job has failed: " + cause.to_string());
  std::vector<std::shared_ptr<Group>> groups;
  for (const auto& [id, group] : groups_) groups.push_back(group);
  for (auto& group : groups) fail_group(*group, cause, true);
  for (const auto& [key, operation] : active_)  // some had failed before
    look_later(*operation, Clock::now() + drain_grace());
  if (cause.code() == Code::PeerLost && cause.rank() >= 0 && cause.rank() != rank_)
    transport_->disconnect(cause.rank(), cause);
}

/// A body ended with an error of its own, not with one that it was told.
void Engine::on_body_failed(Operation& operation) {
  const Status cause = operation.cause_;
  if (cause.code() == Code::PeerLost && left_.contains(cause.rank())) {
    operation.set_cause(has_left(operation.group(), operation.key_, cause.rank()));
    operation.awaits_verdict_ = operation.group().failure().is_ok();
    return miss_peer(operation.group_, operation.key_, cause.rank());
  }
  if (cause.code() == Code::PeerLost) {
    operation.awaits_verdict_ = job_failure_.is_ok();
    lose_peer(cause);
    return;
  }
  fail_operation(operation.group(), operation.key_, cause, true);
}

/// A rank has left the job in good order, which goes on, but for this group. It may have left
/// because the job has failed, or because another one had left, or have said why it leaves: that
/// news counts, and may come last.
void Engine::miss_peer(std::shared_ptr<Group> group, const transport::Key& key, int rank) {
  auto timer = std::make_shared<boost::asio::steady_timer>(*context_, kVerdictGrace);
  timer->async_wait(
      [this, timer, group = std::move(group), key, rank](const boost::system::error_code& error) {
        if (error) return;
        if (!notices_in_.empty()) return miss_peer(group, key, rank);
        fail_group(*group, has_left(*group, key, rank), true);
      });
}

/// The transport says that a peer is gone. Rank 0 hears of it and names the first cause, the same
/// for all ranks; if it does not answer, or has left, our own view stands.
void Engine::lose_peer(const Status& cause) {
  if (!job_failure_.is_ok() || !suspicion_.is_ok()) return;
  suspicion_ = cause;
  if (!has_root()) {
    boost::asio::post(*context_, [this] { confirm_suspicion(); });
    return;
  }
  control_->report(Status(cause.code(), cause.message(), {}, cause.rank()));
  grace_.expires_after(kVerdictGrace);
  grace_.async_wait([this](const boost::system::error_code& error) {
    if (!error) confirm_suspicion();
  });
}

void Engine::confirm_suspicion() {
  if (!suspicion_.is_ok()) fail_everything(suspicion_);
}

void Engine::on_peer_failure(int peer, const Status& status) {
  if (!left_.contains(peer)) lose_peer(status);  // who has left may end as it likes
}

void Engine::on_failure(const Status& cause) {
  fail_everything(cause);
}

void Engine::on_leave(int rank) {
  left_.emplace(rank, Clock::now());
  unanswered_.erase(rank);
  for (const auto& [id, group] : groups_)
    if (const int member = group->index_of(rank); member >= 0) group->on_member_left(member);
  if (!job_failure_.is_ok() || suspicion_.is_ok() || suspicion_.rank() != rank) return;
  // The end of its process was faster than its good-bye: only what waits for it fails.
  suspicion_ = Status::ok();
  boost::asio::post(*context_, [this, rank] {  // outside the transport
    std::map<std::shared_ptr<Group>, transport::Key> concerned;
    for (const auto& [key, operation] : active_)
      if (operation->awaits_verdict_) concerned.emplace(operation->group_, key);
    for (const auto& [group, key] : concerned) miss_peer(group, key, rank);
  });
}

/// The operation `key` waits for `rank`, which has left. If another one that takes part has left
/// before, that one is named: who cannot go on without it follows.
Status Engine::has_left(const Group& group, const transport::Key& key, int rank) const {
  for (const int member : group.participants(key)) {
    const auto other = left_.find(group.world(member));
    if (other != left_.end() && other->second < left_.at(rank)) rank = other->first;
  }
  return {Code::PeerLost, "rank " + std::to_string(rank) + " has left the job", {}, rank};
}

void Engine::mismatch(Operation& operation, int peer, const Signature& theirs) {
  const Group& group = operation.group();
  const int mine = group.world(), other = group.world(peer);
  const std::string text = group.rank() < peer
                               ? describe_difference(mine, operation.signature_, other, theirs)
                               : describe_difference(other, theirs, mine, operation.signature_);
  fail_operation(operation.group(), operation.key_, Status(Code::Mismatch, text), true);
}

// ---- what arrives ----

transport::Listener::Verdict Engine::on_arrival(int peer, const transport::Envelope& envelope,
                                                std::size_t bytes) {
  transport::Key key = envelope.key;
  if (!unanswered_.empty()) unanswered_.erase(peer);
  if (key.hop == kQuestionHop) {
    key.hop = 0;
    const auto waited = std::min<std::uint64_t>(envelope.note[1], kLongestWait.count());
    questions_.push_back({peer, key, static_cast<CallKind>(envelope.note[0] & 0xff),
                          std::chrono::milliseconds(waited)});
    return Verdict::Drop;
  }
  if (key.hop == kFailureHop || key.hop == kAnswerHop || key.hop == kLetterHop) {
    const std::size_t most = key.hop == kFailureHop  ? kLargestNotice
                             : key.hop == kAnswerHop ? kLargestAnswer
                                                     : kLargestLetter;
    if (bytes > most) return Verdict::Drop;
    notices_in_.push_back(std::make_unique<NoticeReader>(peer, envelope, bytes));
    return Verdict::Keep;
  }
  key.hop = 0;
  if (closed_groups_.contains(key.communicator)) return Verdict::Drop;
  const Signature theirs = Signature::from_note(envelope.note);
  if (static_cast<std::size_t>(peer) < heard_.size())
    heard_[static_cast<std::size_t>(peer)] = {theirs.kind, key.operation, Clock::now()};
  auto group = groups_.find(key.communicator);
  const int member = group == groups_.end() ? -1 : group->second->index_of(peer);
  if (group != groups_.end() && member < 0) return Verdict::Drop;
  if (auto it = active_.find(key); it != active_.end()) {
    if (!it->second->cause_.is_ok()) return Verdict::Drop;  // its sender waits for us to let go
    if (theirs == it->second->signature_) return Verdict::Keep;
    auto operation = it->second;  // fail it after this callback, outside the transport
    boost::asio::post(*context_,
                      [this, operation, member, theirs] { mismatch(*operation, member, theirs); });
    return Verdict::Drop;
  }
  if (group != groups_.end()) {
    // It has ended here, or never will.
    if (group->second->has_started(key) || !group->second->failure().is_ok()) return Verdict::Drop;
    group->second->on_early(key);
  }
  early_[key].push_back({peer, theirs});
  if (group != groups_.end() && (key.operation & kPointToPoint) &&
      !group->second->undecided.empty())
    submit(make_command([this, to = group->second, tag = tag_of(key.operation)] {
      decide_receives(*to, tag);  // outside the transport
    }));
  return Verdict::Keep;
}

void Engine::read_notices() {
  for (auto& reader : notices_in_)
    if (!reader->posted) {
      reader->posted = true;
      transport_->post_receive(
          reader->peer, reader->envelope.key,
          {reader->text.data(), reader->text.size(), MemoryType::Host, nullptr}, *reader);
    }
  std::set<int> behind;  // their next letter waits for a longer one
  for (std::size_t i = 0; i < notices_in_.size();) {
    const NoticeReader& next = *notices_in_[i];
    const bool is_letter = next.envelope.key.hop == kLetterHop;
    if (!next.complete || (is_letter && behind.contains(next.peer))) {
      if (is_letter) behind.insert(next.peer);
      ++i;
      continue;
    }
    auto reader = std::move(notices_in_[i]);
    notices_in_.erase(notices_in_.begin() + static_cast<std::ptrdiff_t>(i));
    if (!reader->good) continue;
    transport::Key key = reader->envelope.key;
    if (std::exchange(key.hop, 0) == kFailureHop) {
      const Status status = reader->status();
      if (reader->names_leaver() && status.rank() != rank_)
        left_.try_emplace(status.rank(), Clock::now());
      apply_notice(key, status);
    } else if (is_letter) {
      const auto group = groups_.find(key.communicator);
      if (group == groups_.end()) continue;
      const auto reads = group->second;
      if (const int member = reads->index_of(reader->peer); member >= 0)
        reads->on_letter(member, std::move(reader->text));
    } else {
      learn(key, reader->peer, static_cast<int>(reader->envelope.note[0]), reader->line());
    }
  }
  for (const Question& question : std::exchange(questions_, {})) answer(question);
}

void Engine::apply_notice(const transport::Key& key, const Status& status) {
  auto it = groups_.find(key.communicator);
  if (it == groups_.end()) {
    if (!closed_groups_.contains(key.communicator)) early_notices_.emplace_back(key, status);
    return;
  }
  auto group = it->second;
  if (key.operation == kWholeGroup) {
    fail_group(*group, status, false);
  } else {
    fail_operation(*group, key, status, false);
  }
}

/// The end of the job is told by rank 0. But peers that are connected with this one may see that it
/// leaves before that: so they hear from it why.
void Engine::tell(const Group& group, const transport::Key& key, const Status& status) {
  const bool told_by_root = !job_failure_.is_ok() && has_root();
  for (int member : group.participants(key)) {
    const int peer = group.world(member);
    if (member == group.rank() || (told_by_root && transport_->route(peer).empty())) continue;
    send_notice(peer, key, kFailureHop, notice_note(status, left_.contains(status.rank())),
                notice_text(status));
  }
}

void Engine::send_notice(int peer, const transport::Key& key, std::uint64_t hop,
                         const std::array<std::uint64_t, 4>& note, std::string text) {
  auto* const notice = new Notice(std::move(text));  // deletes itself
  transport::Envelope envelope{key, note};
  envelope.key.hop = hop;
  transport_->post_send(peer, envelope,
                        {notice->text.data(), notice->text.size(), MemoryType::Host, nullptr},
                        *notice);
}

}  // namespace tersum::runtime
