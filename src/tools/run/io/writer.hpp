// Writes output on a thread of its own. A terminal, a pipe or a disk may block for any time, and
// descriptors that are shared with other programs must not be made non-blocking.
#pragma once

#include <atomic>
#include <cstddef>
#include <filesystem>
#include <functional>
#include <memory>
#include <string_view>

#include "src/tools/run/io/loop.hpp"

namespace tersum::tools {

/// A descriptor, or a file that is opened at its first write. After a failure, it drops all.
class Destination {
 public:
  explicit Destination(int descriptor);
  explicit Destination(std::filesystem::path file) : file_(std::move(file)) {}
  ~Destination();
  Destination(const Destination&) = delete;
  Destination& operator=(const Destination&) = delete;

  /// Blocks until all is written. Only one thread may call it.
  void write(std::string_view bytes);
  /// Why output was dropped, as an errno. It is 0 if none was, or if only the reader has left.
  int error() const noexcept { return error_; }

 private:
  std::filesystem::path file_;
  int descriptor_ = -1;
  bool is_terminal_ = false;
  bool has_failed_ = false;
  std::atomic<int> error_ = 0;
};

/// Keeps what is not written yet, in its order. Call it only on the loop's thread.
class Writer {
 public:
  /// The loop calls `on_progress` when some of the backlog is gone.
  Writer(Loop& loop, std::size_t limit, std::function<void()> on_progress);
  /// Drops the backlog, and does not wait for a write that blocks.
  ~Writer();
  Writer(const Writer&) = delete;
  Writer& operator=(const Writer&) = delete;

  /// Takes the bytes even if it is full. The first call starts the thread.
  void add(const std::shared_ptr<Destination>& destination, std::string_view bytes);
  /// The bytes that are not written yet.
  std::size_t backlog() const noexcept;
  bool is_idle() const;
  /// True from when the backlog reaches the limit until a sixteenth of that is free.
  bool is_full() noexcept;
  void set_limit(std::size_t limit) noexcept { limit_ = limit; }

 private:
  struct Queue;

  std::shared_ptr<Queue> queue_;  // shared with the thread, which may outlive this
  std::size_t limit_;
  bool is_full_ = false;
  bool has_thread_ = false;
};

}  // namespace tersum::tools
