// Job: the state behind ElasticJob. It lets the program fall behind the job's steps.
//
// Every step needs every member. So where the others call for a step that the program is not ready
// for, a thread stands in: it gives zeros, and keeps the result. The program finds these results
// later, in their order, and what it submits for them travels with a later step.
#pragma once

#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <mutex>
#include <optional>
#include <thread>
#include <vector>

#include "src/elastic/member.hpp"

namespace tersum::elastic {

/// The calls are those of ElasticJob.
class Job {
 public:
  Job(ElasticOptions options, const Communicator& team, const Config& config);
  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  const std::string& address() const noexcept { return member_.address(); }
  std::size_t add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options);
  ElasticStep begin_step();
  void set_check(std::uint64_t hash) noexcept { check_ = hash; }
  void wait_for_all() noexcept { waits_for_all_ = true; }
  void submit(std::size_t exchange, std::size_t index, void* data, Stream stream);
  void skip(std::size_t exchange);
  ElasticStep finish_step();
  const std::optional<ElasticStep>& finished_step() const noexcept { return finished_; }
  std::vector<std::vector<std::byte>> gather(std::span<const std::byte> own);
  std::vector<std::byte> save();
  std::vector<std::vector<std::byte>> fetch();
  void load(std::span<const std::span<const std::byte>> saved, bool of_this_rank);
  bool has_state() const;
  double momentum(std::size_t exchange, std::size_t index) const;
  /// Takes effect before the exchange's next step.
  void scale_residuals(std::size_t exchange, double factor);
  /// They follow the results that the program gets, also those of steps that it has missed.
  runtime::Velocities& velocities(std::size_t exchange);
  void leave();
  void abort() { member_.abort(); }
  /// Of one exchange, or of all.
  ExchangeStatistics statistics(std::optional<std::size_t> exchange = {}) const;

  // For sync methods.
  Communicator alone() const { return member_.alone(); }
  void add_term(const std::string& line) { member_.add_term(line); }

 private:
  class Turn;
  /// The program's, from its first gradient on.
  struct Step {
    std::size_t exchange = 0;
    bool skips = false;
    std::vector<std::optional<Submitted>> data;  ///< by gradient
    bool is_passed_on = false;                   ///< to the member
  };
  /// A step that the stand-in has made.
  struct Missed {
    ElasticStep begun;
    std::size_t exchange = 0;
    Outcome outcome;
    StepBuffer result;
  };

  void require_own_process() const;
  void require_step(std::size_t exchange) const;
  void require_between_steps(const char* call) const;
  void await_state();
  void pass_on(const Step& step);
  void apply_factor(std::size_t exchange);
  ElasticStep take_missed(const Step& step);

  void stand_in() noexcept;
  void make_step(std::size_t exchange);
  bool is_behind() const { return is_loading_ || !missed_.empty(); }
  bool has_room() const;
  void end_stand_in() noexcept;

  Member member_;  ///< of whoever has the turn
  const unsigned generation_;
  std::thread stand_in_;

  // Of the program.
  bool has_started_ = false, waits_for_all_ = false;
  std::uint64_t check_ = 0;
  std::optional<Step> step_;
  std::optional<ElasticStep> finished_;
  std::vector<runtime::Velocities> velocities_;  ///< by exchange

  mutable std::mutex mutex_;
  std::condition_variable changed_;
  bool is_taken_ = false, is_loading_ = false, is_over_ = false;
  std::deque<Missed> missed_;  ///< only the program removes
  std::size_t missed_bytes_ = 0;
  std::vector<double> factors_;                 ///< of the residuals, by exchange
  std::vector<ExchangeStatistics> statistics_;  ///< from before the stand-in's turn
};

}  // namespace tersum::elastic
