// The shared state behind Work.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "src/base/process.hpp"
#include "tersum/error.hpp"
#include "tersum/stage.hpp"
#include "tersum/types.hpp"

namespace tersum {

/// Completed once, by the engine; read by anyone. Work on a device completes itself when somebody
/// looks.
class WorkState {
 public:
  WorkState() = default;
  virtual ~WorkState() = default;
  WorkState(const WorkState&) = delete;
  WorkState& operator=(const WorkState&) = delete;

  bool done() const noexcept { return done_.load(std::memory_order_acquire); }
  /// True if the process that could complete it is not this one, which was forked since.
  bool lost_in_fork() const noexcept { return !done() && generation_ != process::generation(); }
  virtual Stage stage() const noexcept { return stage_.load(std::memory_order_relaxed); }
  void set_stage(Stage stage) noexcept { stage_.store(stage, std::memory_order_relaxed); }

  /// Completes it if nobody else will and its end has come. Returns done(). Any thread.
  virtual bool look() noexcept { return done(); }

  Status status() const;

  /// Of a receive: who has sent the message.
  int source() const noexcept { return source_.load(std::memory_order_relaxed); }
  void set_source(int rank) noexcept { source_.store(rank, std::memory_order_relaxed); }

  /// The first completion counts; later ones are ignored.
  void complete(const Status& status) noexcept;

  /// False if still pending after `timeout`.
  virtual bool wait_for(std::chrono::nanoseconds timeout);
  /// Until it is done. Error Timeout if it never will be.
  virtual void wait() { wait_for(std::chrono::nanoseconds::max()); }

  virtual void on_complete(std::function<void(const Status&)> callback);

  /// See Work::then().
  void then(std::function<void(const Status&)> callback);

  /// See Work::wait_on(). For work that is not done yet.
  virtual void wait_on(Stream stream);

 private:
  mutable std::mutex mutex_;
  mutable std::condition_variable ended_;
  std::atomic<bool> done_{false};
  std::atomic<bool> has_then_{false};
  std::atomic<Stage> stage_{Stage::Submitted};
  std::atomic<int> source_{-1};
  Status status_;
  std::vector<std::function<void(const Status&)>> callbacks_;
  const unsigned generation_ = process::generation();
};

/// Done when all of `parts` are, which are not none; it fails with the first failure.
std::shared_ptr<WorkState> join(std::vector<std::shared_ptr<WorkState>> parts);

}  // namespace tersum
