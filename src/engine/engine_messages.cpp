// Sends and receives, and whose message a receive from any rank takes; letters; what arrives.
#include <set>

#include <boost/asio/post.hpp>

#include "src/engine/engine.hpp"
#include "src/engine/failure_propagator.hpp"
#include "src/engine/notice.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum::runtime {
namespace {

std::uint32_t pair_slice(int from, int to) {
  return static_cast<std::uint32_t>(from) << 16 | static_cast<std::uint32_t>(to);
}

}  // namespace

void Engine::start_pair(std::shared_ptr<Operation> operation, int peer, bool sending,
                        std::uint32_t tag) {
  Group& group = operation->group();
  if (sending || (peer >= 0 && !group.undecided.contains(tag)))
    return start_message(std::move(operation), peer, sending, tag);
  // Until it is decided it has a number of its own, as a message to itself: so deadlines and
  // failures find it.
  operation->undecided_ = true;
  group.undecided[tag].push_back({operation, peer});
  start(std::move(operation), pair_operation(tag, group.undecided_count++),
        pair_slice(group.rank(), group.rank()));
  decide_receives(group, tag);
}

void Engine::start_message(std::shared_ptr<Operation> operation, int peer, bool sending,
                           std::uint32_t tag) {
  Group& group = operation->group();
  const std::uint32_t count = (sending ? group.next_send : group.next_receive)[{peer, tag}]++;
  if (!sending) operation->work_->set_source(peer);
  start(std::move(operation), pair_operation(tag, count),
        sending ? pair_slice(group.rank(), peer) : pair_slice(peer, group.rank()));
}

/// Starts the receives with `tag` whose turn has come: one from any rank as soon as there is a
/// message for it, and those behind it up to the next such one.
void Engine::decide_receives(Group& group, std::uint32_t tag) {
  const auto line = group.undecided.find(tag);
  if (line == group.undecided.end()) return;
  while (!line->second.empty()) {
    int peer = line->second.front().peer;
    auto operation = line->second.front().operation.lock();
    if (operation && operation->undecided_ && !operation->body_ended_) {
      if (peer < 0) {
        peer = next_source(group, tag);
        if (peer < 0) return;
        group.last_source = peer;
      }
      operation->undecided_ = false;
      tables_.active.erase(operation->key_);
      stalls_->unwatch(*operation);
      start_message(std::move(operation), peer, false, tag);
    }
    line->second.pop_front();
  }
  group.undecided.erase(line);
}

/// A member whose next message with `tag` has come; negative if there is none. Nobody is passed over
/// for long.
int Engine::next_source(const Group& group, std::uint32_t tag) const {
  for (int d = 1; d <= group.size(); ++d) {
    const int peer = (group.last_source + d) % group.size();
    const auto next = group.next_receive.find({peer, tag});
    const std::uint32_t count = next == group.next_receive.end() ? 0 : next->second;
    const transport::Key key{group.id(), pair_slice(peer, group.rank()), pair_operation(tag, count),
                             0};
    if (tables_.early.contains(key) || group.doomed.contains(key)) return peer;
  }
  return -1;
}

void Engine::send_letter(const Group& group, int member, std::string text) {
  send_notice(*transport_, group.world(member), {group.id(), 0, kLetters, 0}, kLetterHop, {},
              std::move(text));
}

void Engine::call_later(Clock::duration delay, std::function<void()> function) {
  auto timer = std::make_shared<boost::asio::steady_timer>(*context_, delay);
  timer->async_wait(
      [timer, function = std::move(function)](const boost::system::error_code& error) {
        if (!error) function();
      });
}

// ---- what arrives ----

transport::Listener::Verdict Engine::on_arrival(int peer, const transport::Envelope& envelope,
                                                std::size_t bytes) {
  transport::Key key = envelope.key;
  stalls_->on_sign_of_life(peer);
  if (key.hop == kQuestionHop) {
    stalls_->on_question(peer, envelope);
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
  if (tables_.closed_groups.contains(key.communicator)) {
    submit(make_command([this, peer, key] { failures_->refuse(peer, key); }));
    return Verdict::Drop;
  }
  const Signature theirs = Signature::from_note(envelope.note);
  stalls_->on_message(peer, theirs.kind, key.operation);
  auto group = tables_.groups.find(key.communicator);
  const int member = group == tables_.groups.end() ? -1 : group->second->index_of(peer);
  if (group != tables_.groups.end() && member < 0) return Verdict::Drop;
  if (auto it = tables_.active.find(key); it != tables_.active.end()) {
    if (!it->second->cause_.is_ok()) return Verdict::Drop;  // its sender waits for us to let go
    if (theirs == it->second->signature_) return Verdict::Keep;
    auto operation = it->second;  // fail it after this callback, outside the transport
    boost::asio::post(*context_, [this, operation, member, theirs] {
      failures_->mismatch(*operation, member, theirs);
    });
    return Verdict::Drop;
  }
  if (group != tables_.groups.end()) {
    // It has ended here, or never will.
    if (group->second->has_started(key) || !group->second->failure().is_ok()) return Verdict::Drop;
    group->second->on_early(key, peer);
  }
  tables_.early[key].push_back({peer, theirs});
  if (group != tables_.groups.end() && (key.operation & kPointToPoint) &&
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
      if (reader->is_refusal()) failures_->pass_on(key, reader->status());
      failures_->on_notice(key, reader->status(), reader->names_leaver());
    } else if (is_letter) {
      const auto group = tables_.groups.find(key.communicator);
      if (group == tables_.groups.end()) continue;
      const auto reads = group->second;
      if (const int member = reads->index_of(reader->peer); member >= 0)
        reads->on_letter(member, std::move(reader->text));
    } else {
      stalls_->on_answer(key, reader->peer, static_cast<int>(reader->envelope.note[0]),
                         reader->line());
    }
  }
  stalls_->answer_questions();
}

void Engine::forget(std::uint32_t group, std::uint64_t number) {
  const auto it = tables_.groups.find(group);
  const bool is_over = it != tables_.groups.end() && !it->second->failure().is_ok();
  // Other pairs have messages of the same number.
  if ((number & kPointToPoint) != 0 && !is_over) return;
  transport_->drop(group, number);
  const auto unread = of_operation(tables_.early, group, number);
  tables_.early.erase(unread.begin(), unread.end());
  std::erase_if(notices_in_, [&](const auto& reader) {  // these have been dropped as well
    const auto& key = reader->envelope.key;
    return !reader->posted && key.communicator == group && key.operation == number;
  });
}

/// The messages of one operation. Sends and receives of all pairs share their numbers, so what has
/// arrived for one of them cannot be released by number; it is one message at most.
void Engine::forget(const transport::Key& key) {
  if (key.operation & kPointToPoint)
    tables_.early.erase(key);
  else
    forget(key.communicator, key.operation);
}

}  // namespace tersum::runtime
