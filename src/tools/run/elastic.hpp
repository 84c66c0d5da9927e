// tersum-run --elastic: which ranks are started and ended when. The ranks agree on the job's members
// by themselves; the launcher only gives them addresses.
#pragma once

#include <sys/types.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <functional>
#include <list>
#include <optional>
#include <string>
#include <vector>

#include "src/tools/run/child.hpp"
#include "src/tools/run/io/messages.hpp"
#include "src/tools/run/job.hpp"
#include "src/tools/run/port.hpp"

namespace tersum::tools {

/// Finds the job's exit status from the ends of its ranks.
/// The job goes on without a member that fails. But if it has made no progress since, that rank was
/// a member to the end, and what it had left to do, such as saving the model, is not done.
/// `reached` is a rank's value on the board, and 0 for a newcomer.
class Ending {
 public:
  /// A rank has ended with the exit status `code`.
  void add(std::int64_t reached, int code) noexcept {
    if (code == 0) {
      finished_at_ = std::max(finished_at_.value_or(0), reached);
    } else if (reached > failed_at_) {
      failed_at_ = reached;
      code_ = code;
    }
  }

  /// Whether a rank has ended with status 0.
  bool has_finished() const noexcept { return finished_at_.has_value(); }
  /// The status of the first rank that has failed at the end of a finished job, or else 0.
  int code() const noexcept { return finished_at_ && failed_at_ >= *finished_at_ ? code_ : 0; }

 private:
  std::optional<std::int64_t> finished_at_;
  std::int64_t failed_at_ = 0;
  int code_ = 0;
};

/// A slot is the place of one rank on this host, with an address that its replacements take over.
class ElasticSlots {
 public:
  using Clock = std::chrono::steady_clock;
  using Say = std::function<void(const std::string&)>;
  using Answer = std::function<void(const Message&)>;

  /// Throws std::system_error. `options` must have `elastic`, and outlive this.
  /// `answer` takes what the launcher of several hosts must know.
  ElasticSlots(const JobOptions& options, Say say, Answer answer);
  ~ElasticSlots();
  ElasticSlots(const ElasticSlots&) = delete;
  ElasticSlots& operator=(const ElasticSlots&) = delete;

  /// Kills the ranks that hang, or wait for a job that is lost. Call it often.
  void look();
  /// A slot whose rank is to be started now.
  std::optional<int> due() const;
  /// Gives that rank its variables.
  void prepare(int slot, ChildOptions& child);
  void on_start(int slot, pid_t pid);
  /// `code` is the wait status as an exit status, and `how` is it in words.
  void on_exit(int slot, int wait_status, int code, const std::string& how);
  /// A rank has ended with status 0, maybe on another host. So will the others.
  void finish();
  /// No host has a member any more, so newcomers would wait in vain.
  void on_loss_everywhere();

  /// Once there is no more to wait for: Ending::code() if a rank has finished, else 1.
  std::optional<int> outcome() const;

 private:
  struct Slot {
    std::string address;
    pid_t pid = 0;  ///< 0: nothing runs
    std::optional<Clock::time_point> start_at;
    bool founds = false;
    bool is_dismissed = false;     ///< killed, to be started again at once
    std::int64_t progress = 0;     ///< from the board
    std::int64_t reached = 0;      ///< likewise
    Clock::time_point level_at{};  ///< when no other rank was ahead of it, the last time
  };

  bool is_alone() const noexcept { return elastic_.host.empty(); }
  bool has_member() const;
  void read_board();
  void write_board(int cell, std::int64_t value) const;
  void tell_ranks() const;
  void end_hung_ranks();
  void on_loss();
  void give_up(const std::string& why);

  const JobOptions& options_;
  const ElasticOptions& elastic_;
  const Say say_;
  const Answer answer_;
  std::list<ReservedPort> ports_;
  std::vector<Slot> slots_;
  std::vector<std::string> elsewhere_;  // addresses of other launchers' ranks
  int board_ = -1;
  long starts_ = 0, restarts_ = 0;
  int strikes_ = 0;         // failures that have left no member here
  bool may_found_ = false;  // the job is to begin here, unless it runs elsewhere
  bool has_finished_ = false, has_given_up_ = false;
  Ending ending_;
  std::int64_t answered_ = 0;  // how far the members here have come, as the launcher knows it
  bool has_state_ = true;      // as the launcher knows it
};

}  // namespace tersum::tools
