// Deadlines, and operations that wait for a rank that does not come.
#pragma once

#include <chrono>
#include <cstdint>
#include <string>
#include <unordered_map>
#include <vector>

#include <boost/asio/steady_timer.hpp>

#include "src/base/activity.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/tables.hpp"
#include "src/engine/wait_history.hpp"

namespace tersum::runtime {

class FailurePropagator;

/// Looks at each active operation from time to time. If one waits, the monitor asks the ranks that
/// it waits for what they have done; who waits as well asks on, and passes on what it hears. So
/// every rank can name the one that is late, whatever way the messages take. Ranks are those of
/// the world. For the thread that drives the engine.
class StallMonitor {
 public:
  StallMonitor(Engine& engine, const Tables& tables, FailurePropagator& failures, int rank);

  /// The operation has become active. It is watched until on_end() or unwatch().
  void watch(Operation& operation);
  /// Its body starts now.
  void on_start(Operation& operation);
  void on_end(Operation& operation) noexcept;
  /// Of an undecided receive, which starts again under another key.
  void unwatch(Operation& operation);
  /// It has failed. Peers that still hold its buffers after a grace time are disconnected.
  void drain(Operation& operation);
  /// Nothing is looked at any more.
  void stop() { ticker_.cancel(); }

  /// Anything has come from `peer`, or it has left: it owes no answer.
  void on_sign_of_life(int peer) {
    if (!unanswered_.empty()) unanswered_.erase(peer);
  }
  /// A message of `peer` for its call `number` has come.
  void on_message(int peer, CallKind kind, std::uint64_t number);
  /// `peer` asks what this rank has done for an operation. answer_questions() tells it.
  void on_question(int peer, const transport::Envelope& envelope);
  void on_answer(const transport::Key& key, int peer, int about, std::string text);
  bool has_questions() const noexcept { return !questions_.empty(); }
  /// Not from inside the transport.
  void answer_questions();

  /// A call begins or ends. on_start() and on_end() say that of operations, and a named call says
  /// it itself, because it waits for the other ranks before it has an operation.
  void begin_wait() noexcept;
  void end_wait() noexcept { waits_.end(Clock::now()); }
  /// Makes begin_wait() call `listener`, whose errors it ignores.
  void on_begin_wait(std::function<void()> listener) { on_begin_wait_ = std::move(listener); }

  Activity activity() const;
  const WaitHistory& waits() const noexcept { return waits_; }

 private:
  struct Question {
    int peer;
    transport::Key key;
    CallKind kind;
    std::chrono::milliseconds waited;  ///< by the peer, which has logged it; or 0
  };
  struct LastCall {  // that has ended
    CallKind kind = CallKind::AllReduce;
    std::uint64_t number = 0;
    Clock::time_point ended{};  ///< the epoch: there has been none
  };

  void look_later(Operation& operation, Clock::time_point when);
  void schedule_tick();
  void tick();
  static void excuse(Operation& operation, Clock::time_point from, Clock::time_point to);
  void make_up_for_pause(Clock::time_point from, Clock::time_point to);
  Clock::duration pace(const Operation& operation) const;
  Clock::duration drain_grace() const;
  void look_at(Operation& operation, Clock::time_point now);
  void look_at_waiting(Operation& operation, Clock::duration waited);
  void let_go(Operation& operation);
  void time_out(Operation& operation);

  static std::string reason_of(const Operation& operation);
  std::string last_call() const;
  void ask(Operation& operation, std::chrono::milliseconds waited = {});
  void answer(const Question& question);
  void log_late(const Question& question, const std::string& text);
  void check_answers(Clock::time_point now);

  Engine& engine_;
  const Tables& tables_;
  FailurePropagator& failures_;
  const int rank_;
  const std::chrono::milliseconds stall_warning_;  ///< 0: none

  Agenda agenda_;  ///< all active operations, by when they are looked at next
  boost::asio::steady_timer ticker_;
  Clock::time_point tick_at_ = Clock::time_point::max();  ///< of ticker_; max: it is not set
  Clock::time_point ticked_;                              ///< when the last tick began
  Clock::time_point resumed_;                             ///< when the last pause ended

  std::vector<Question> questions_;
  std::unordered_map<int, Clock::time_point> unanswered_;  ///< since when, by rank
  Clock::time_point late_logged_;                          ///< that others wait for this rank

  LastCall last_call_;
  std::vector<LastCall> heard_;  ///< of each rank's last message
  std::uint64_t calls_ = 0;
  WaitHistory waits_;
  std::function<void()> on_begin_wait_;
};

}  // namespace tersum::runtime
