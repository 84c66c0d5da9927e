// The state behind ElasticJob: its steps (job.cpp), and the way from one epoch to the next
// (job_epochs.cpp).
//
// A step is a roll call and an exchange, which run side by side. The roll call tells all ranks who
// skips the step, who leaves, and whether newcomers wait.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "src/elastic/crew.hpp"
#include "src/elastic/lasting_exchange.hpp"
#include "src/elastic/membership.hpp"
#include "src/elastic/recovery.hpp"
#include "tersum/elastic_job.hpp"

namespace tersum::elastic {

/// What all members know alike after a step.
struct Position {
  std::uint64_t results = 0;  ///< exchanges that were completed
  std::uint64_t steps = 0;    ///< those of them that not all ranks have skipped
  std::uint64_t epoch = 0;
  std::uint64_t wants_change = 0;          ///< of the members, before the next step
  std::vector<std::uint64_t> seats;        ///< among whom the next step's work is divided
  std::vector<std::uint64_t> took_part;    ///< in the last step
  std::vector<std::uint64_t> by_exchange;  ///< results
};

/// The calls are those of ElasticJob.
class Job {
 public:
  Job(ElasticOptions options, const Config& config);
  ~Job() { close(); }
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  const std::string& address() const noexcept { return membership_.address(); }
  std::size_t add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options);
  ElasticStep begin_step();
  void set_check(std::uint64_t hash) noexcept { check_ = hash; }
  void submit(std::size_t exchange, std::size_t index, void* data);
  void skip(std::size_t exchange);
  ElasticStep finish_step();
  const std::optional<ElasticStep>& finished_step() const noexcept { return finished_; }
  void leave();
  void abort() { membership_.interrupt(); }
  ExchangeStatistics statistics() const;

  // For sync methods.
  /// A communicator of this rank alone.
  Communicator alone() const;
  /// "NAME=value", which newcomers must have alike. Before the first step.
  void add_term(const std::string& line) { more_terms_ += line + "\n"; }
  void scale_residuals(std::size_t exchange, double factor);

 private:
  using Clock = Membership::Clock;
  /// What a rank says in a roll call.
  struct Answer {
    std::uint64_t check = 0, exchange = 0;
    std::uint8_t skips = 0, leaves = 0, sees_guests = 0, unused[5] = {};
  };
  /// From its first gradient on.
  struct Step {
    std::size_t exchange = 0;
    bool skips = false;
    std::vector<std::optional<void*>> data;  ///< by gradient
    bool is_running = false;                 ///< in this epoch
  };

  template <class Function>
  auto or_close(const Function& function);
  template <class Function>
  bool attempt(const Function& function);
  void require_usable() const;
  void close() noexcept;

  // Steps.
  Step& step_of(std::size_t exchange);
  void start_roll_call(const Answer& answer);
  bool end_roll_call();
  void pass_residuals();
  void run_step();
  void complete_step();

  // Epochs.
  std::string terms() const;
  void give_up_epoch() noexcept;
  void regroup(Clock::time_point deadline);
  void settle();
  void repair(const Recovery& plan);
  void reseat(const Recovery& plan);
  Position position_of(std::size_t rank);
  void forget();

  const ElasticOptions options_;
  const Config config_;
  const Logger log_;
  const unsigned generation_;
  Membership membership_;
  Crew crew_;
  std::vector<std::byte> buffer_, result_;  ///< of this step, and of the last one
  std::vector<LastingExchange> exchanges_;

  EpochPtr epoch_;
  Position position_;
  Holding holding_;
  bool has_started_ = false, is_in_step_ = false, is_short_ = false;
  std::optional<Step> step_;
  std::optional<ElasticStep> finished_;
  std::string more_terms_;
  std::uint64_t check_ = 0, steps_here_ = 0;
  Answer answer_;
  std::vector<Answer> answers_;
  Work roll_call_;
  Status last_failure_;
  Status end_;  ///< why this rank is out
};

/// A failure of the program's own, which no other epoch mends.
struct ProgramFailure {
  std::exception_ptr cause;
};

/// False if the epoch has failed meanwhile. It has been given up then.
template <class Function>
bool Job::attempt(const Function& function) {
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

}  // namespace tersum::elastic
