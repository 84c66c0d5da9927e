// Joining a job and leaving it, for process groups.
#pragma once

#include <tersum/tersum.h>

#include <chrono>
#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

namespace tersum::torch {

/// TERSUM_* variables and their values, which replace those of the environment.
using Settings = std::map<std::string, std::string>;

/// tersum_ticket_create().
std::string make_ticket(const Settings& settings);

/// tersum_connect(). The job's failure runs the abort hooks.
tersum_comm_t* connect(const Settings& settings);

/// tersum_comm_destroy() on a thread of its own. It may wait for seconds for ranks that hang, or
/// that have been left out and are still in the job.
void leave_in_background(tersum_comm_t* communicator) noexcept;

/// One rank's part in reconfigure(). A handle names the rank, and has a ticket of its own; the
/// members meet at the first one's. So they need no store, and no rank has to survive.
class Reconfiguration {
 public:
  /// `settings`: those of all jobs that it joins.
  explicit Reconfiguration(Settings settings);

  /// The same text until a join() has used its ticket.
  std::string handle();

  /// Collective over the ranks of `handles`, in their order. Returns the communicator and the rank.
  std::pair<tersum_comm_t*, int> join(std::int64_t uuid, const std::vector<std::string>& handles,
                                      std::chrono::milliseconds timeout);

  const Settings& settings() const noexcept { return settings_; }
  /// Of the last join() that has succeeded.
  const std::string& last_uuid() const noexcept { return last_uuid_; }

 private:
  const Settings settings_;
  const std::string id_;
  std::string ticket_;  // empty: there is none yet, or it has been used
  std::string last_uuid_;
  std::set<std::int64_t> uuids_;
  std::set<std::string> used_tickets_;
};

}  // namespace tersum::torch
