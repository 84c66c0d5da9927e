// Which operations and groups a failure ends, and how the other ranks hear of it.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include <boost/asio/steady_timer.hpp>

#include "src/engine/operation.hpp"
#include "src/engine/tables.hpp"
#include "transport/control/control.hpp"

namespace tersum::runtime {

/// Keeps the job's first failure and the ranks that have left. All ranks name the same cause: a
/// peer that seems lost is only a suspicion until rank 0 has given its verdict. Ranks are those of
/// the world. For the thread that drives the engine.
class FailurePropagator {
 public:
  /// `control` is null for worlds inside one process.
  FailurePropagator(Engine& engine, const Tables& tables, transport::ControlPlane* control,
                    int rank);

  /// See Engine::fail_operation() and Engine::fail_group().
  void fail_operation(Group& group, const transport::Key& key, const Status& status,
                      bool tell_others);
  void fail_group(Group& group, const Status& status, bool tell_others);
  /// The same because a member has closed the group or left. The others are told, but first finish
  /// the collectives that have ended here: these need nothing more of this rank.
  void close_group(Group& group, const Status& status);
  /// Something has ended that a notice of close_group() may wait for.
  void look_at_closing();
  /// Fails all groups, also those that are added later. The first cause stays.
  void fail_job(const Status& cause);
  /// The group's member `peer` makes another call than `operation`. If this rank lacks the peer's
  /// spec, the peer completes the message and fails the operation, a round trip later.
  void mismatch(Operation& operation, int peer, const Signature& theirs);
  /// Keeps the spec of a compressed sum, because a peer may ask for it after the sum has ended.
  void remember_spec(const Operation& operation);
  /// Returns whether `theirs` is a sum with a compressor that `mine` has not.
  static bool lacks_spec(const Signature& mine, const Signature& theirs) noexcept;
  /// The rank that `cause` names seems dead or hung.
  void lose_peer(const Status& cause);

  void on_body_failed(Operation& operation);
  void on_peer_failure(int peer, const Status& status);
  /// `rank` has left the job in good order.
  void on_leave(int rank);
  /// Another rank says that `key` has failed; with `names_leaver`, because status.rank() has left.
  void on_notice(const transport::Key& key, const Status& status, bool names_leaver);
  /// `peer` has sent a message of `key`, whose group is closed here. Tells it why the call cannot
  /// end, unless the members have heard of a failure.
  void refuse(int peer, const transport::Key& key);
  /// Tells all who take part in `key` of a refusal: the rank that gave it no longer knows them.
  void pass_on(const transport::Key& key, const Status& status);

  /// A new group begins with the job's failure, if there is one.
  void pass_job_failure(Group& group, bool may_send);
  /// Of groups that had not been added when their notices came.
  void apply_early_notices();
  /// What ends the calls of a group that this rank gives up: "rank 2 <reason>", or an older cause.
  Status cause_of_removal(const Group& group, const std::string& reason) const;

  /// This rank begins to leave the job.
  void begin_to_leave();
  /// Stops waiting for rank 0's verdict.
  void stop() { verdict_timer_.cancel(); }

  /// Ok while the job has not failed.
  const Status& job_failure() const noexcept { return job_failure_; }
  /// See Engine::alarm().
  const std::shared_ptr<WorkState>& alarm() const noexcept { return alarm_; }
  /// Rank 0 is still there to watch heartbeats and to name causes.
  bool has_root() const { return control_ != nullptr && control_->has_root(); }
  /// The ranks that have left in good order, and when this rank heard of it.
  const std::unordered_map<int, Clock::time_point>& left() const noexcept { return left_; }
  /// The error of the operation `key`, which waits for `rank`, one of left().
  Status has_left(const Group& group, const transport::Key& key, int rank) const;

 private:
  void end_group(Group& group, const Status& status, std::optional<std::uint64_t> tell_from);
  std::uint64_t first_open(const Group& group) const;
  void miss_peer(std::shared_ptr<Group> group, const transport::Key& key, int rank);
  void confirm_suspicion();
  void apply_notice(const transport::Key& key, const Status& status);
  void complete_mismatch(Group& group, const transport::Key& key, std::string text);
  void tell(const Group& group, const transport::Key& key, const Status& status);

  Engine& engine_;
  const Tables& tables_;
  transport::ControlPlane* const control_;
  const int rank_;
  boost::asio::steady_timer verdict_timer_;
  const std::shared_ptr<WorkState> alarm_ = std::make_shared<WorkState>();
  std::vector<std::pair<transport::Key, Status>> early_notices_;  ///< for groups not added yet
  std::vector<std::pair<transport::Key, Status>> closing_;  ///< notices that wait for collectives
  std::unordered_map<int, Clock::time_point> left_;
  std::unordered_map<std::uint64_t, std::string> specs_;  ///< by Signature::sum_compressor()
  std::vector<Status> blamed_;  ///< why groups have failed here, the first time by each other rank
  Status job_failure_;
  Status suspicion_;  ///< a lost peer that the control plane has not confirmed yet
};

}  // namespace tersum::runtime
