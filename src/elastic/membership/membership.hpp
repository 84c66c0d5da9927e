// Membership: a process's place in an elastic job. A thread of its own runs the agreement over the
// mesh, also while the program computes.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include <boost/asio/io_context.hpp>

#include "src/base/log.hpp"
#include "src/elastic/membership/agreement.hpp"
#include "src/elastic/membership/mesh.hpp"
#include "tersum/config.hpp"
#include "transport/control/ticket.hpp"

namespace tersum::elastic {

/// One thread at a time, but for interrupt().
class Membership {
 public:
  using Clock = std::chrono::steady_clock;

  /// Listens, if it `takes_part`; else it is only good for open_ticket(). `listen` and `join` are
  /// those of ElasticOptions. The member has `ranks` ranks. Error InvalidArgument or System.
  Membership(const std::string& listen, const std::string& join, const Config& config,
             bool takes_part, std::size_t ranks = 1);
  ~Membership();
  Membership(const Membership&) = delete;
  Membership& operator=(const Membership&) = delete;

  const std::string& address() const noexcept { return own_.address; }
  Id id() const noexcept { return own_.id; }

  /// From now on it talks to those who have the same `terms`, "NAME=value" lines.
  void start(std::string terms);
  /// Gives up its epoch, and blocks until it has accepted another one. Null if the job has gone on
  /// without it: it is a newcomer with another id then. Error Timeout at the `deadline`; and
  /// PeerLost, Mismatch or Protocol for a newcomer that cannot get in.
  /// The ticket of an epoch that it proposes ends with `more_tickets`.
  EpochPtr seek(Stance stance, Clock::time_point deadline, const std::string& more_tickets);
  /// For a communicator whose rank 0 is this process.
  std::string open_ticket() const { return transport::open_ticket(ticket_options_); }
  /// True once, after seek(), if this process has founded the job.
  bool take_founding() noexcept { return has_founded_.exchange(false); }
  /// All members have accepted that epoch.
  void confirm();
  /// Leaves, and is a newcomer with another id.
  void rejoin();
  /// Tells all that it has gone, and ends the thread.
  void quit() noexcept;
  /// Tells all that it has gone. seek() then ends with `why`. Any thread.
  void withdraw(const Status& why);

  bool is_broken() const noexcept { return is_broken_; }
  bool has_guests() const noexcept { return has_guests_; }

  /// Tells all that this member waits for their parts of a step.
  void call(const Call& call);
  /// The last one of each other process.
  std::vector<Call> calls() const;
  /// Waits for at most `timeout` unless something has happened since `news`, and sets it. Any thread.
  void await_news(std::uint64_t& news, std::chrono::milliseconds timeout);

  /// Makes seek() end with Aborted, now and later. Any thread.
  void interrupt();
  bool is_interrupted() const noexcept { return is_interrupted_; }

 private:
  /// What the program's thread may know.
  struct View {
    EpochPtr epoch;
    bool is_refused = false, has_job_ended = false, knows_job = false;
    bool will_found = false;  ///< when the period has passed in which old members may call
    Status failure;
  };

  void run() noexcept;
  void digest();
  void found_if_no_job();
  void yield_to_rival();
  /// Runs `function` on the thread, and returns when what it has changed is published.
  void execute(const std::function<void()>& function);
  void begin_anew();
  std::string obstacle();

  const Config config_;
  const Logger log_;
  std::vector<std::string> seeds_;
  Report own_;  ///< id and address
  transport::TicketOptions ticket_options_;
  std::thread thread_;

  // Of the thread, while it runs.
  boost::asio::io_context context_;
  std::shared_ptr<Mesh> mesh_;
  std::unique_ptr<Agreement> agreement_;
  std::uint64_t published_ = 0;
  std::string more_tickets_;
  bool has_news_ = true, is_impatient_ = false, has_been_in_ = false, is_over_ = false;
  bool may_found_ = false;       // until it has founded a job or found one
  Clock::time_point founds_at_;  // not before

  mutable std::mutex mutex_;
  std::condition_variable changed_;
  View view_;
  std::vector<Call> calls_;
  std::uint64_t news_ = 0;
  std::atomic<bool> is_broken_{false}, has_guests_{false}, is_interrupted_{false};
  std::atomic<bool> has_founded_{false};
};

}  // namespace tersum::elastic
