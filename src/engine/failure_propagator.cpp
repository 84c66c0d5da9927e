#include "src/engine/failure_propagator.hpp"

#include <algorithm>
#include <map>
#include <set>

#include <boost/asio/post.hpp>

#include "src/engine/engine.hpp"
#include "src/engine/notice.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum::runtime {
namespace {

constexpr auto kVerdictGrace =
    std::chrono::milliseconds(150);  // for rank 0 to name the first cause

/// In a Mismatch, this text stands for a spec of the rank that gets the notice.
constexpr std::string_view kYourSpec = "<your spec ";

std::string placeholder_of(std::uint64_t digest) {
  return std::string(kYourSpec) + std::to_string(digest) + ">";
}

}  // namespace

FailurePropagator::FailurePropagator(Engine& engine, const Tables& tables,
                                     transport::ControlPlane* control, int rank)
    : engine_(engine),
      tables_(tables),
      control_(control),
      rank_(rank),
      verdict_timer_(engine.context()) {}

// ---- groups that come and go ----

void FailurePropagator::pass_job_failure(Group& group, bool may_send) {
  if (!job_failure_.is_ok()) group.set_failure(job_failure_);
  // Without a root its members hear of a lost peer only from each other.
  if (job_failure_.code() == Code::PeerLost && !has_root() && may_send)
    tell(group, {group.id(), 0, kWholeGroup, 0}, job_failure_);
}

void FailurePropagator::apply_early_notices() {
  const auto notices = std::exchange(early_notices_, {});
  for (const auto& [key, status] : notices) apply_notice(key, status);
}

Status FailurePropagator::cause_of_removal(const Group& group, const std::string& reason) const {
  // What another rank ended, and then left the job, has made this one end the rest: the others
  // shall hear of that, and its own news may come later.
  const auto first = std::ranges::find_if(blamed_, [&](const Status& blamed) {
    return left_.contains(blamed.rank()) && group.index_of(blamed.rank()) >= 0;
  });
  if (first != blamed_.end()) return *first;
  return {Code::Aborted, "rank " + std::to_string(group.world()) + " " + reason, {}, group.world()};
}

void FailurePropagator::begin_to_leave() {
  left_.try_emplace(rank_, Clock::now());
  alarm_->complete(Status::ok());
}

// ---- failures ----

void FailurePropagator::fail_operation(Group& group, const transport::Key& key,
                                       const Status& status, bool tell_others) {
  std::vector<std::shared_ptr<Operation>> concerned;
  for (const auto& [other, operation] : of_operation(tables_.active, group.id(), key.operation))
    if (group.fail_together(other, key)) concerned.push_back(operation);
  if (tell_others) tell(group, key, status);
  for (auto& operation : concerned) operation->fail(status);
  if (concerned.empty() && !group.has_started(key)) group.doomed.emplace(key, status);
  group.on_operation_failed(key, status);
  look_at_closing();
}

void FailurePropagator::fail_group(Group& group, const Status& status, bool tell_others) {
  end_group(group, status, tell_others ? std::optional<std::uint64_t>(0) : std::nullopt);
}

void FailurePropagator::close_group(Group& group, const Status& status) {
  end_group(group, status, first_open(group));
}

/// The number of the first collective that has not ended here.
std::uint64_t FailurePropagator::first_open(const Group& group) const {
  std::uint64_t first = group.next_operation;
  for (const auto& [key, operation] : of_group(tables_.active, group.id()))
    first = std::min(first, key.operation);
  return first;
}

void FailurePropagator::look_at_closing() {
  if (closing_.empty()) return;
  engine_.submit(make_command([this, notices = std::exchange(closing_, {})] {
    for (const auto& [key, status] : notices) apply_notice(key, status);
  }));
}

/// With `tell_from` the others get a notice, whose slice is that number. They apply it when their
/// collectives before that one have ended.
void FailurePropagator::end_group(Group& group, const Status& status,
                                  std::optional<std::uint64_t> tell_from) {
  if (!group.set_failure(status)) return;
  if (status.code() == Code::Timeout || status.code() == Code::PeerLost) alarm_->complete(status);
  if (status.rank() != rank_ && !std::ranges::count(blamed_, status.rank(), &Status::rank))
    blamed_.push_back(status);
  std::vector<std::shared_ptr<Operation>> concerned;
  for (const auto& [key, operation] : of_group(tables_.active, group.id()))
    concerned.push_back(operation);
  const transport::Key everything{group.id(), 0, kWholeGroup, 0};
  if (tell_from) {
    const auto first = static_cast<std::uint32_t>(std::min<std::uint64_t>(*tell_from, UINT32_MAX));
    tell(group, {group.id(), first, kWholeGroup, 0}, status);
  }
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
  for (const auto& [key, arrivals] : of_group(tables_.early, group.id()))
    unread.insert(key.operation);
  for (const std::uint64_t operation : unread) engine_.forget(group.id(), operation);
}

void FailurePropagator::fail_job(const Status& cause) {
  if (!job_failure_.is_ok()) return;
  job_failure_ = cause;
  engine_.logger().debug("the job has failed: " + cause.to_string());
  std::vector<std::shared_ptr<Group>> groups;
  for (const auto& [id, group] : tables_.groups) groups.push_back(group);
  for (auto& group : groups) fail_group(*group, cause, true);
  for (const auto& [key, operation] : tables_.active)  // some had failed before
    engine_.stalls().drain(*operation);
  if (cause.code() == Code::PeerLost && cause.rank() >= 0 && cause.rank() != rank_)
    engine_.transport().disconnect(cause.rank(), cause);
}

/// A body ended with an error of its own, not with one that it was told.
void FailurePropagator::on_body_failed(Operation& operation) {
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
void FailurePropagator::miss_peer(std::shared_ptr<Group> group, const transport::Key& key,
                                  int rank) {
  auto timer = std::make_shared<boost::asio::steady_timer>(engine_.context(), kVerdictGrace);
  timer->async_wait(
      [this, timer, group = std::move(group), key, rank](const boost::system::error_code& error) {
        if (error) return;
        if (engine_.has_unread_notices()) return miss_peer(group, key, rank);
        close_group(*group, has_left(*group, key, rank));
      });
}

/// The transport says that a peer is gone. Rank 0 hears of it and names the first cause, the same
/// for all ranks; if it does not answer, or has left, our own view stands.
void FailurePropagator::lose_peer(const Status& cause) {
  if (!job_failure_.is_ok() || !suspicion_.is_ok()) return;
  suspicion_ = cause;
  if (!has_root()) {
    boost::asio::post(engine_.context(), [this] { confirm_suspicion(); });
    return;
  }
  control_->report(Status(cause.code(), cause.message(), {}, cause.rank()));
  verdict_timer_.expires_after(kVerdictGrace);
  verdict_timer_.async_wait([this](const boost::system::error_code& error) {
    if (!error) confirm_suspicion();
  });
}

void FailurePropagator::confirm_suspicion() {
  if (!suspicion_.is_ok()) fail_job(suspicion_);
}

void FailurePropagator::on_peer_failure(int peer, const Status& status) {
  if (!left_.contains(peer)) lose_peer(status);  // who has left may end as it likes
}

void FailurePropagator::on_leave(int rank) {
  left_.emplace(rank, Clock::now());
  for (const auto& [id, group] : tables_.groups)
    if (const int member = group->index_of(rank); member >= 0) group->on_member_left(member);
  if (!job_failure_.is_ok() || suspicion_.is_ok() || suspicion_.rank() != rank) return;
  // The end of its process was faster than its good-bye: only what waits for it fails.
  suspicion_ = Status::ok();
  boost::asio::post(engine_.context(), [this, rank] {  // outside the transport
    std::map<std::shared_ptr<Group>, transport::Key> concerned;
    for (const auto& [key, operation] : tables_.active)
      if (operation->awaits_verdict_) concerned.emplace(operation->group_, key);
    for (const auto& [group, key] : concerned) miss_peer(group, key, rank);
  });
}

/// The operation `key` waits for `rank`, which has left. If another one that takes part has left
/// before, that one is named: who cannot go on without it follows.
Status FailurePropagator::has_left(const Group& group, const transport::Key& key, int rank) const {
  for (const int member : group.participants(key)) {
    const auto other = left_.find(group.world(member));
    if (other != left_.end() && other->second < left_.at(rank)) rank = other->first;
  }
  return {Code::PeerLost, "rank " + std::to_string(rank) + " has left the job", {}, rank};
}

bool FailurePropagator::lacks_spec(const Signature& mine, const Signature& theirs) noexcept {
  return theirs.sum_compressor() != 0 && theirs.sum_compressor() != mine.sum_compressor();
}

void FailurePropagator::remember_spec(const Operation& operation) {
  if (!operation.compressor.empty())
    specs_.try_emplace(operation.signature_.sum_compressor(), operation.compressor);
}

void FailurePropagator::mismatch(Operation& operation, int peer, const Signature& theirs) {
  const Group& group = operation.group();
  const int mine = group.world(), other = group.world(peer);
  const Signature& own = operation.signature_;
  const std::string their_spec = placeholder_of(theirs.sum_compressor());
  const Status status(
      Code::Mismatch,
      group.rank() < peer
          ? describe_difference(mine, own, other, theirs, operation.compressor, their_spec)
          : describe_difference(other, theirs, mine, own, their_spec, operation.compressor));
  if (!lacks_spec(own, theirs))
    return fail_operation(operation.group(), operation.key_, status, true);
  send_notice(engine_.transport(), other, operation.key_, kFailureHop, notice_note(status, false),
              notice_text(status));
}

void FailurePropagator::complete_mismatch(Group& group, const transport::Key& key,
                                          std::string text) {
  for (const auto& [digest, spec] : specs_) {
    const std::string placeholder = placeholder_of(digest);
    if (const auto at = text.find(placeholder); at != std::string::npos)
      text.replace(at, placeholder.size(), spec);
  }
  fail_operation(group, key, Status(Code::Mismatch, text), true);
}

// ---- notices ----

void FailurePropagator::on_notice(const transport::Key& key, const Status& status,
                                  bool names_leaver) {
  if (names_leaver && status.rank() != rank_) left_.try_emplace(status.rank(), Clock::now());
  apply_notice(key, status);
}

void FailurePropagator::refuse(int peer, const transport::Key& key) {
  const Status& status = tables_.closed_groups.at(key.communicator);
  if (status.is_ok() || !job_failure_.is_ok() || left_.contains(rank_) || left_.contains(peer))
    return;
  send_notice(engine_.transport(), peer, key, kFailureHop,
              notice_note(status, left_.contains(status.rank()), true), notice_text(status));
}

void FailurePropagator::pass_on(const transport::Key& key, const Status& status) {
  const auto it = tables_.active.find(key);
  if (it != tables_.active.end() && it->second->cause_.is_ok())
    tell(it->second->group(), key, status);
}

void FailurePropagator::apply_notice(const transport::Key& key, const Status& status) {
  auto it = tables_.groups.find(key.communicator);
  if (it == tables_.groups.end()) {
    if (!tables_.closed_groups.contains(key.communicator)) early_notices_.emplace_back(key, status);
    return;
  }
  auto group = it->second;
  if (key.operation == kWholeGroup && first_open(*group) < key.slice) {
    closing_.emplace_back(key, status);
  } else if (key.operation == kWholeGroup) {
    fail_group(*group, status, false);
  } else if (status.code() == Code::Mismatch && status.message().contains(kYourSpec)) {
    complete_mismatch(*group, key, status.message());
  } else {
    fail_operation(*group, key, status, false);
  }
}

/// The end of the job is told by rank 0. But peers that are connected with this one may see that it
/// leaves before that: so they hear from it why.
void FailurePropagator::tell(const Group& group, const transport::Key& key, const Status& status) {
  const bool told_by_root = !job_failure_.is_ok() && has_root();
  for (int member : group.participants(key)) {
    const int peer = group.world(member);
    if (member == group.rank() || (told_by_root && engine_.transport().route(peer).empty()))
      continue;
    send_notice(engine_.transport(), peer, key, kFailureHop,
                notice_note(status, left_.contains(status.rank())), notice_text(status));
  }
}

}  // namespace tersum::runtime
