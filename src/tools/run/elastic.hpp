// tersum-run --elastic: which ranks are started and ended when. The ranks agree on the job's members
// by themselves; the launcher only gives them addresses.
#pragma once

#include <sys/types.h>

#include <chrono>
#include <cstdint>
#include <functional>
#include <list>
#include <optional>
#include <string>
#include <vector>

#include "src/tools/run/child.hpp"
#include "src/tools/run/job.hpp"
#include "src/tools/run/port.hpp"

namespace tersum::tools {

/// A slot is the place of one rank on this host, with an address that its replacements take over.
class ElasticSlots {
 public:
  using Clock = std::chrono::steady_clock;

  /// Throws std::system_error. `options` must have `elastic`, and outlive this.
  ElasticSlots(const JobOptions& options, std::function<void(const std::string&)> say);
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
  /// `how` is the wait status in words.
  void on_exit(int slot, int wait_status, const std::string& how);

  /// Once there is no more to wait for: 0 if a rank has finished, else 1.
  std::optional<int> outcome() const;

 private:
  struct Slot {
    std::string address;
    pid_t pid = 0;  ///< 0: nothing runs
    std::optional<Clock::time_point> start_at;
    bool founds = false;
    bool is_dismissed = false;     ///< killed, to be started again at once
    std::int64_t progress = 0;     ///< from the board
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
  const std::function<void(const std::string&)> say_;
  std::list<ReservedPort> ports_;
  std::vector<Slot> slots_;
  std::vector<std::string> elsewhere_;  // addresses of other launchers' ranks
  int board_ = -1;
  long starts_ = 0, restarts_ = 0;
  int strikes_ = 0;         // failures that have left no member here
  bool may_found_ = false;  // the job is to begin here, unless it runs elsewhere
  bool has_finished_ = false, has_given_up_ = false;
};

}  // namespace tersum::tools
