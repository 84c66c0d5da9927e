// The way into the engine from any thread: a lock-free queue of commands, many producers, one
// consumer.
#pragma once

#include <atomic>
#include <chrono>
#include <memory>
#include <type_traits>
#include <utility>

namespace tersum::runtime {

/// Something for the engine's thread to do. Runs once; must not throw.
class Command {
 public:
  virtual ~Command() = default;
  virtual void run() noexcept = 0;

  /// It starts a call that is over soon. Callers that drive the engine run only these.
  bool is_small_call = false;

 private:
  friend class CommandQueue;
  Command* next_ = nullptr;
};

template <class Function>
std::unique_ptr<Command> make_command(Function function) {
  struct Holder final : Command {
    explicit Holder(Function f) : function(std::move(f)) {}
    void run() noexcept override { function(); }
    Function function;
  };
  return std::make_unique<Holder>(std::move(function));
}

/// Commands of one thread run in the order in which it pushed them.
class CommandQueue {
 public:
  ~CommandQueue() {
    for (Command* command : {next_, take_all()})
      while (command != nullptr) delete std::exchange(command, command->next_);
  }

  /// True if nothing else has been there.
  bool push(std::unique_ptr<Command> command) noexcept {
    Command* const node = command.release();
    Command* before = head_.load(std::memory_order_relaxed);
    do {
      node->next_ = before;
    } while (!head_.compare_exchange_weak(before, node, std::memory_order_seq_cst,
                                          std::memory_order_relaxed));
    return before == nullptr;  // the node may be gone
  }

  /// For the consumer's thread.
  bool empty() const noexcept {
    return next_ == nullptr && head_.load(std::memory_order_seq_cst) == nullptr;
  }

  /// Runs what has been pushed so far. True if there was anything.
  bool run_all() noexcept { return run_until(std::chrono::steady_clock::time_point::max()); }

  /// The same, but stops soon after `end`: the rest is for the next call.
  bool run_until(std::chrono::steady_clock::time_point end) noexcept {
    if (next_ == nullptr) next_ = take_all();
    const bool any = next_ != nullptr;
    for (int ran = 1; next_ != nullptr; ++ran) {
      std::unique_ptr<Command> current(std::exchange(next_, next_->next_));
      current->run();
      if (ran % kRunsPerLook == 0 && std::chrono::steady_clock::now() >= end) break;
    }
    return any;
  }

  /// Runs small calls. False if something else is in front.
  bool run_small_calls() noexcept {
    if (empty()) return true;
    if (next_ == nullptr) next_ = take_all();
    while (next_ != nullptr && next_->is_small_call) {
      std::unique_ptr<Command> current(std::exchange(next_, next_->next_));
      current->run();
    }
    return next_ == nullptr;
  }

 private:
  static constexpr int kRunsPerLook = 16;  // at the clock

  /// The list, oldest first.
  Command* take_all() noexcept {
    Command* newest = head_.exchange(nullptr, std::memory_order_acquire);
    Command* oldest = nullptr;
    while (newest != nullptr) {
      Command* next = newest->next_;
      newest->next_ = oldest;
      oldest = newest;
      newest = next;
    }
    return oldest;
  }

  std::atomic<Command*> head_{nullptr};
  Command* next_ = nullptr;  // of those taken that have not run; the consumer's
};

}  // namespace tersum::runtime
