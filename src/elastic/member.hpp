// Member: a process's part in an elastic job: its steps (member.cpp), and the way from one epoch to
// the next (member_epochs.cpp). The ranks of a team go that way together: see team.hpp.
//
// A step is a roll call and an exchange, which run side by side.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <vector>

#include "src/elastic/crew.hpp"
#include "src/elastic/lasting_exchange.hpp"
#include "src/elastic/late_gradients.hpp"
#include "src/elastic/membership/membership.hpp"
#include "src/elastic/recovery.hpp"
#include "src/elastic/roll_call.hpp"
#include "src/elastic/state_copy.hpp"
#include "src/session/elastic_launcher.hpp"
#include "tersum/elastic_job.hpp"

namespace tersum::elastic {

/// What all members know alike after a step.
struct Position {
  std::uint64_t results = 0;  ///< exchanges that were completed
  std::uint64_t steps = 0;    ///< those of them that not all ranks have skipped
  std::uint64_t epoch = 0;
  std::uint64_t wants_change = 0;          ///< of the members, before the next step
  std::uint64_t has_laggards = 0;          ///< some rank is behind, or its state is unchecked
  std::uint64_t replays_fail = 0;          ///< the program cannot replay steps
  std::uint64_t weight = 0;                ///< of all parts of the last step
  std::vector<std::uint64_t> seats;        ///< among whom the next step's work is divided
  std::vector<std::uint64_t> took_part;    ///< in the last step
  std::vector<std::uint64_t> late;         ///< for it
  std::vector<std::uint64_t> caught_up;    ///< in it
  std::vector<std::uint64_t> by_exchange;  ///< results
};

/// How a step has ended on this rank.
struct Outcome {
  ElasticStep step;
  bool has_result = false;  ///< for the program
  double factor = 1;        ///< that makes an average of the result
};

/// One thread at a time. What is fixed after the first step may be read by any.
class Member {
 public:
  Member(ElasticOptions options, const Communicator& team, const Config& config);
  ~Member() { close("it has left the elastic job"); }
  Member(const Member&) = delete;
  Member& operator=(const Member&) = delete;

  // Fixed.
  const ElasticOptions& options() const noexcept { return options_; }
  const std::string& address() const noexcept { return address_; }
  std::size_t exchanges() const noexcept { return exchanges_.size(); }
  const LastingExchange& exchange(std::size_t index) const { return exchanges_[index]; }
  LateGradients& late_gradients(std::size_t exchange) { return late_[exchange]; }
  /// A communicator of this rank alone.
  Communicator alone() const;

  // Before the first step.
  std::size_t add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options);
  /// "NAME=value", which newcomers must have alike.
  void add_term(const std::string& line) { more_terms_ += line + "\n"; }

  /// As ElasticJob's, but a newcomer may return from it while it awaits_state().
  ElasticStep begin_step();
  ElasticStep present_step() const;
  bool is_in_step() const noexcept { return is_in_step_; }
  bool awaits_state() const noexcept { return holding_ == Holding::Coming; }
  /// The state, if it has come. If it never will, this rank awaits it no more, and joins anew.
  std::optional<std::vector<std::byte>> take_state();

  /// Only who gives has gradients to submit, each one once.
  void open_step(std::size_t exchange, Role role, std::uint64_t check);
  void submit(std::size_t index, Submitted given);
  Outcome finish_step(bool waits_for_all);
  /// Of the last step.
  const StepBuffer& result() const noexcept { return result_; }
  void scale_residuals(std::size_t exchange, double factor);

  bool is_usable() const noexcept { return end_.is_ok(); }

  // Between steps, as ElasticJob's: member_checkpoints.cpp.
  std::vector<std::vector<std::byte>> gather(std::span<const std::byte> own);
  std::vector<std::byte> save();
  std::vector<std::vector<std::byte>> fetch();
  void load(std::span<const std::span<const std::byte>> saved, bool of_this_rank);

  /// The exchange of a step that the others would make without the program. They grant it a grace
  /// time, unless it `is_behind`.
  std::optional<std::size_t> called_for(bool is_behind) const;
  /// Any thread.
  void await_calls(std::uint64_t& news, std::chrono::milliseconds timeout) {
    membership_.await_news(news, timeout);
  }

  /// `is_current`: the program has made all steps of this member.
  void leave(bool is_current);
  /// The exception that is being handled takes this rank out of the job, and is thrown as an Error.
  [[noreturn]] void fail();
  /// Any thread.
  void abort();
  /// By exchange.
  std::vector<ExchangeStatistics> statistics() const;

 private:
  using Clock = Membership::Clock;
  struct Step {
    std::size_t exchange = 0;
    Role role = Role::Gives;
    std::uint64_t check = 0;
    std::vector<std::optional<Submitted>> data;  ///< by gradient
    LateGradients::Sum late;                     ///< that travel with it
    bool is_running = false;                     ///< in this epoch
  };

  template <class Function>
  auto or_close(const Function& function);
  template <class Function>
  bool attempt(const Function& function);
  template <class Function>
  bool attempt_together(const Function& function);
  void require_usable() const;
  void require_whole() const;
  /// The rest of the team fails with a `reason`.
  void close(const std::string& reason) noexcept;

  // Steps.
  void start_roll_call(const Answer& answer);
  bool end_roll_call();
  void pass_gathered();
  void pass_residuals();
  void pass_bytes(std::vector<std::byte>& bytes, int from, int to);
  void run_step();
  void call_for_step();
  void await_result(bool waits_for_all);
  void complete_step();
  void count_step();
  /// So many ranks must be ready for a step that goes on without the others.
  std::size_t enough() const;

  // Epochs.
  void start();
  std::string terms() const;
  void give_up_epoch() noexcept;
  void regroup(Clock::time_point deadline);
  EpochPtr seek(Clock::time_point deadline);
  void settle();
  void repair(const Recovery& plan);
  bool reseat(const Recovery& plan, bool are_takers_new);
  std::vector<std::byte> await_copy();
  Position position_of(std::size_t rank);
  void forget();

  ElasticOptions options_;  ///< min_ranks counts members
  const Config config_;
  const Logger log_;
  const ElasticLauncher launcher_;
  Team team_;
  Membership membership_;  ///< takes part for the team, on its rank 0
  Crew crew_;
  std::string address_;
  std::string spare_ticket_;       ///< for an epoch that this rank's team proposes
  Id id_ = 0;                      ///< of the team
  StepBuffer buffer_, result_;     ///< of this step, and of the last one
  std::size_t last_exchange_ = 0;  ///< of that result
  std::deque<LastingExchange> exchanges_;
  std::deque<LateGradients> late_;         ///< by exchange
  std::vector<std::uint64_t> steps_here_;  ///< by exchange
  std::optional<StateCopy> copy_;

  EpochPtr epoch_;
  Position position_;
  Holding holding_ = Holding::Nothing;
  bool has_started_ = false, is_in_step_ = false, is_short_ = false;
  std::optional<Step> step_;
  bool is_new_ = false;                ///< as in Answer
  bool is_spoilt_ = false;             ///< its replayed state is wrong
  std::optional<std::uint64_t> hash_;  ///< of the program's state before this step
  std::string more_terms_;
  Answer answer_;
  std::vector<Answer> answers_;
  Work roll_call_;
  std::vector<std::vector<std::byte>> gathered_;  ///< by rank
  Status last_failure_;
  Status end_;  ///< why this rank is out
};

template <class Function>
auto call_program(const Function& function) try {
  return function();
} catch (...) {
  throw ProgramFailure{std::current_exception()};
}

/// Whatever `function` throws takes this rank out of the job.
template <class Function>
auto Member::or_close(const Function& function) try {
  try {
    if (membership_.is_interrupted())
      throw Error(Code::Aborted, "the elastic job was aborted on this rank");
    return function();
  } catch (const ProgramFailure& failure) {
    std::rethrow_exception(failure.cause);
  }
} catch (...) {
  fail();
}

/// False if the epoch has failed meanwhile. It has been given up then.
template <class Function>
bool Member::attempt(const Function& function) {
  try {
    function();
    return true;
  } catch (const Error& error) {
    if (!is_transient(error)) throw;
    last_failure_ = error.status();
    log_.debug("the epoch has failed: " + last_failure_.to_string());
  }
  give_up_epoch();
  return false;
}

/// The same, with one result for the whole team. `function` calls Team::agree() before it changes
/// what the ranks must have alike.
template <class Function>
bool Member::attempt_together(const Function& function) {
  team_.open_vote();
  const bool has_worked = attempt(function);
  if (team_.is_voting() && team_.vote(has_worked)) return true;
  if (has_worked) give_up_epoch();
  return false;
}

}  // namespace tersum::elastic
