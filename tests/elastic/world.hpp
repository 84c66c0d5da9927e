// A simulated elastic job: the real agreement and recovery plan, with a model of everything else.
// Each move is one thing that can happen next, and a seed chooses among them.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "src/elastic/membership/agreement.hpp"
#include "src/elastic/recovery.hpp"

namespace tersum::test {

/// Every broken promise throws std::logic_error.
class World {
 public:
  explicit World(std::uint64_t seed) : random_(seed) { start(); }

  /// The first one founds the job.
  void start();
  /// One delivery, or one move of a process.
  void move();
  /// A kill, a start, a pause, a partition, a false suspicion, or the end of pauses and partitions.
  void disturb();
  void heal();

  /// Steps that are final.
  std::size_t steps() const { return history_.size(); }
  std::size_t members() const {
    return formed_.empty() ? 1 : formed_.rbegin()->second->seats.size();
  }
  /// False if a machine has vanished without a word, or the state has died with its ranks.
  bool must_go_on() const;
  std::size_t draw(std::size_t below) { return random_() % below; }

  std::size_t handed_on = 0, repeated = 0, refused = 0;

 private:
  enum class Phase { Between, Computing, Exchanging, Seeking, Gathering, Copying, Waiting };
  /// What a process gives to a collective.
  struct Part {
    elastic::Standing standing;
    std::uint64_t model = 0;  ///< a hash of all its steps
    std::uint64_t seats = 0;  ///< the epoch whose members share its next step
    bool wants_change = false;
  };
  struct Line {
    std::deque<elastic::ReportPtr> reports;
    elastic::ReportPtr last;  ///< that has arrived
    bool is_open = false;
  };
  struct Process {
    std::unique_ptr<elastic::Agreement> agreement;
    elastic::ReportPtr published;
    std::map<std::size_t, Line> from;
    std::set<std::size_t> buried;
    bool is_alive = true, is_paused = false;
    int side = 0;
    Phase phase = Phase::Between;
    Part own;
    elastic::EpochPtr epoch;
    std::size_t calls = 0;  ///< collectives in the epoch
  };

  void begin_anew(std::size_t who);
  void publish(std::size_t who);
  void cut(std::size_t from, std::size_t to);
  void deliver(std::size_t from, std::size_t to);
  void act(std::size_t who);
  void seek(std::size_t who);
  void give(Process& process, Phase phase, const Part& part);
  void settle(std::size_t who, const std::vector<Part>& all);
  void finish_step(Process& process, const std::vector<Part>& all);
  void note_formed(const elastic::EpochPtr& epoch);

  std::mt19937_64 random_;
  std::deque<Process> processes_;
  std::map<std::pair<std::string, std::size_t>, std::map<int, Part>> collectives_;
  std::map<std::uint64_t, elastic::EpochPtr> formed_;
  std::vector<std::uint64_t> history_;  ///< the models that steps have started from
  std::uint64_t last_id_ = 0, tickets_ = 0;
  bool has_vanished_ = false;
};

}  // namespace tersum::test
