// Caller-driven progress: a thread that waits for a small call runs that call itself, which saves
// two thread switches.
#pragma once

#include <atomic>
#include <chrono>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "src/engine/work_state.hpp"

namespace tersum::runtime {

/// Decides which thread drives an engine: the one that holds the progress lock. That is the
/// engine's thread, but it hands the lock off while callers make one small call after the other and
/// wait for each. Works share this object, and may outlive the engine. No thread's affinity or
/// priority is changed.
class CallerProgress {
 public:
  using Clock = std::chrono::steady_clock;

  /// What is driven. For the holder of the lock.
  class Loop {
   public:
    /// Starts the small calls that are queued. False if another command is in front.
    virtual bool start_small_calls() noexcept = 0;
    /// Runs coroutines and the transport. True if anything has moved.
    virtual bool advance() noexcept = 0;
    /// At most one operation is active, and nothing needs the engine's thread.
    virtual bool has_one_call_at_most() const noexcept = 0;
    /// Nothing is under way; commands may be queued.
    virtual bool is_quiet() const noexcept = 0;
    virtual bool has_commands() const noexcept = 0;
    /// Ends a nap(), or has the next one return at once. Any thread.
    virtual void wake() noexcept = 0;
    /// wake() takes effect between these two.
    virtual void lie_down() noexcept = 0;
    virtual void get_up() noexcept = 0;
    /// True if woken before `time` has passed. For the engine's thread, without the lock.
    virtual bool nap(std::chrono::nanoseconds time) noexcept = 0;

   protected:
    ~Loop() = default;
  };

  /// The engine's thread takes the lock before its first turn, and gives it up after its last.
  void attach(Loop& loop) noexcept;
  void detach() noexcept;
  /// Lets callers drive for a moment if they have waited lately and nothing is under way. False if
  /// not. For the engine's thread.
  bool hand_off() { return hand_off(false); }
  /// The same if a caller asks for the lock, which then starts the calls that are queued.
  void hand_off_if_requested() {
    if (requested_.exchange(false)) hand_off(true);
  }

  /// The engine's thread only checks back from time to time. Any thread.
  bool is_handed_off() const noexcept { return handed_off_; }
  /// This thread drives this engine, or any engine.
  bool is_driven_here() const noexcept { return driven_ == this; }
  static bool drives_any() noexcept { return driven_ != nullptr; }
  /// In a forked child, whose only thread may be a copy of an engine's, but is none.
  static void forget_thread() noexcept { driven_ = nullptr; }
  /// Runs a callback of the program's: now, but if a caller drives here, soon on the engine's
  /// thread. Any thread.
  static void call_back(std::function<void()> callback);

 private:
  friend class SmallCallWork;

  void take_lock() noexcept;
  void take_lock_back(Loop& loop) noexcept;
  bool hand_off(bool requested);
  void request(const WorkState& work, Clock::time_point now) noexcept;
  void try_to_drive(const WorkState& work, Clock::time_point end) noexcept;
  void drive(const WorkState& work, Clock::time_point end) noexcept;
  void wake_engine() noexcept;

  static constinit thread_local CallerProgress* driven_;  ///< by this thread

  std::atomic<bool> handed_off_{false};
  std::atomic<bool> wanted_{false};     ///< by the engine's thread: callers let it go first
  std::atomic<bool> waited_{false};     ///< somebody has made a small call, and waited at once
  std::atomic<bool> requested_{false};  ///< such a caller is there now, and would start its call
  std::mutex lock_;                     ///< the progress lock, which guards all below
  Loop* loop_ = nullptr;                ///< while the engine runs
  Clock::time_point hands_off_until_{};
  bool caller_drives_ = false;
  std::vector<std::function<void()>> callbacks_;  ///< from callers, for the engine's thread
};

/// Of a small call. Who waits for it drives the engine for a short time, if the lock is handed off.
class SmallCallWork final : public WorkState {
 public:
  explicit SmallCallWork(std::shared_ptr<CallerProgress> progress)
      : progress_(std::move(progress)) {}

  /// The call returns now. The engine's thread may have had the core since it began.
  void hand_out() noexcept { handed_out_ = CallerProgress::Clock::now(); }

  bool wait_for(std::chrono::nanoseconds timeout) override;
  void on_complete(std::function<void(const Status&)> callback) override;

 private:
  const std::shared_ptr<CallerProgress> progress_;
  CallerProgress::Clock::time_point handed_out_{};
  std::atomic<bool> has_callbacks_{false};  ///< which belong on the engine's thread
};

}  // namespace tersum::runtime
