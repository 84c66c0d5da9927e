// Who is in the job: the agreement on epochs, as a state machine without clocks, sockets or threads.
//
// It is dynamic voting (Yeger Lotem, Keidar and Dolev, PODC 1997). There is one kind of message: a
// process's whole Report, which it sends to everybody whenever it changes.
//
// 1. A process whose epoch is broken, or that has none, seeks: it takes a new turn.
// 2. The oldest of a group whose processes all seek and hear each other proposes the group. It must
//    be a quorum of the last epoch that was formed, and of every later one that was attempted.
// 3. A process accepts one proposal in a turn, and remembers it as an attempt.
// 4. Who knows that all have accepted, confirms: the epoch is formed.
//
// A step needs all members of its epoch, and any two quorums meet. So only one group goes on.
// Processes that are known to have ended do not count for quorums. That is safe because their last
// report is known: it was sent before they acted on it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace tersum::elastic {

/// Of a process, from joining until it leaves or is refused. Never 0.
using Id = std::uint64_t;

struct Seat {
  Id id = 0;
  std::uint64_t turn = 0;  ///< in which the process takes it
  std::string address;
};

struct Epoch {
  std::uint64_t number = 0;
  std::vector<Seat> seats;  ///< by rank: the oldest first
  std::string ticket;       ///< of its communicator

  /// The rank of a process, or -1.
  int rank_of(Id id) const;
};
using EpochPtr = std::shared_ptr<const Epoch>;

enum class Stance : std::uint8_t {
  Bound,         ///< to Report::epoch(), if it has one
  InStep,        ///< seeks, in the middle of a step: no time for newcomers
  BetweenSteps,  ///< seeks
  WantsMore,     ///< seeks, but has no use for the same members again
  Gone,          ///< for ever
};

/// A member waits for the others' parts of a step. That has no bearing on epochs.
struct Call {
  std::uint64_t epoch = 0, results = 0;  ///< which step
  std::uint64_t exchange = 0;
  bool is_due = false;  ///< the grace time is over
};

struct Report {
  Id id = 0;
  Id job = 0;  ///< its founder; 0: not known yet
  std::string address;
  /// Where the founder has listened, if it would listen there again after a restart. Members keep
  /// calling it, so that it then joins them.
  std::string origin;
  /// The address of a member of an older job with the same origin. This job must stop.
  std::string rival;
  bool is_forwarded = false;  ///< a gateway may end its connections, so that proves nothing
  std::uint64_t serial = 0;   ///< grows with every change
  std::uint64_t turn = 0;
  Stance stance = Stance::Bound;
  EpochPtr formed;                  ///< null: a newcomer
  std::vector<EpochPtr> attempts;   ///< since `formed`, the latest last
  std::vector<Id> hears;            ///< sorted
  std::vector<std::string> guests;  ///< addresses of the newcomers among these
  std::optional<Call> call;         ///< its last one

  bool seeks() const { return stance != Stance::Bound && stance != Stance::Gone; }
  /// What it is bound to, or null.
  EpochPtr epoch() const;
};
using ReportPtr = std::shared_ptr<const Report>;

/// Largest report, in bytes.
inline constexpr std::size_t kLargestReport = std::size_t{4} << 20;
std::string encode(const Report& report);
/// Error Protocol if the bytes are no report.
Report decode_report(std::string_view bytes);

class Agreement {
 public:
  /// `own` has the id and address. Who `founds` a job is its only member.
  Agreement(Report own, bool founds);

  /// Must be on its way to all who hear this process before anything is done in a new epoch.
  const Report& report() const noexcept { return own_; }

  /// The sender is heard from now on.
  void receive(const ReportPtr& report);
  /// It is no longer heard.
  void lose(Id id);
  /// Its process has ended, and `last` is the last report that it has made.
  void bury(const ReportPtr& last);

  /// Becomes the only member of a new job. It must know of none that still runs.
  void found();
  /// Gives up the epoch, and takes a new turn.
  void seek(Stance stance);
  /// Accepts or makes a proposal, if it seeks and there is one. Who is `impatient` leaves out the
  /// members that are heard, but do not seek.
  void advance(const std::function<std::string(const Epoch&)>& make_ticket, bool impatient);
  /// All members of the attempt have accepted it.
  void confirm();
  void quit();
  void call(const Call& call);

  /// A member of the epoch that it is bound to is lost, or has given it up.
  bool is_broken() const;
  /// The job has gone on without this member. It must quit.
  bool is_refused() const;
  /// Every member has ended, and this process is none.
  bool has_job_ended() const;
  /// A newcomer could be admitted.
  bool has_guests() const;
  /// The last epoch that is known to have been formed, or null.
  const EpochPtr& latest() const noexcept { return latest_; }
  /// The last one of each process that is heard.
  std::vector<Call> calls() const;
  /// Where the report has to go.
  std::vector<std::string> addresses() const;
  /// Why there is no new epoch, for people.
  std::string obstacle() const;

 private:
  using Group = std::vector<const Report*>;
  struct Peer {
    ReportPtr report;
    bool has_ended = false;
  };

  void learn(const ReportPtr& report, bool has_ended);
  void meet_other_job(const Report& report);
  void update_hearing();
  void accept(const EpochPtr& epoch);
  /// Null unless it is heard, or is this process.
  const Report* heard(Id id) const;
  bool has_ended(Id id) const;
  Group members_that_seek() const;
  Group choose(const Group& members, std::size_t first) const;
  void admit(Group& group) const;
  std::vector<EpochPtr> open_attempts(const Group& group) const;
  bool is_quorum(const Group& group, const Epoch& of) const;
  bool may_go_on(const Group& group) const;

  Report own_;
  EpochPtr latest_;
  std::map<Id, Peer> peers_;  ///< those that are heard, or have ended
};

}  // namespace tersum::elastic
