// Who may use a server whose job has finished.
#include <utility>

#include "src/parameters/server.hpp"

namespace tersum::parameters {

/// The server would replace the weights of a new job by those of the finished one. So worker 0 must
/// bring the last weights.
bool Server::may_enter(const SessionPtr& session, const Sample& weights) {
  const auto now = Clock::now();
  Worker& worker = workers_[session->worker];
  const bool is_expected =
      session->process == store_->process(session->worker) || (any_came_ && now < worker.until);
  if (!finished_ || is_expected) return true;
  if (session->worker != 0) {
    session->is_held = now >= std::exchange(worker.refused_until, {});
    if (!session->is_held) refuse(*session, 0, refusal_of_new_job());
    return false;
  }
  if (finished_->has_ended_with(weights, store_->sample())) {
    // As at the first start, or the first worker would step without the others.
    for (std::size_t i = 0; i < workers_.size(); ++i) {
      workers_[i].until = now + config_.join_timeout;
      note(Say::Come, i);
    }
    return true;
  }
  const Status why = refusal_of_new_job();
  log_.error(why.message());
  for (Worker& other : workers_) other.refused_until = now + config_.join_timeout;
  for (const SessionPtr& other : std::vector(sessions_)) {
    if (other != session && !std::exchange(other->is_held, false)) continue;
    workers_[other->worker].refused_until = {};
    refuse(*other, 0, why);
  }
  return false;
}

Status Server::refusal_of_new_job() const {
  const std::string note = journal_.end_path();
  std::string text = "the parameter server at " + address_ +
                     " has the model of a finished job, which would replace this job's weights. "
                     "For a new job, start each server with a new state file. To go on with the "
                     "finished job, load its last weights first";
  if (!note.empty()) text += ", or delete " + note + " and restart the server";
  return {Code::Mismatch, text};
}

void Server::set_finished(std::optional<FinishedJob> job) {
  journal_.set_end(job ? std::optional(job->text()) : std::nullopt);
  finished_ = std::move(job);
  for (Worker& worker : workers_) worker.refused_until = {};
}

}  // namespace tersum::parameters
