// The event loop of tersum-run, and the pipes that it reads and writes.
#pragma once

#include <chrono>
#include <functional>
#include <string>
#include <string_view>

#include <boost/asio/executor_work_guard.hpp>
#include <boost/asio/io_context.hpp>
#include <boost/asio/posix/stream_descriptor.hpp>

namespace tersum::tools {

/// Runs all handlers on the thread that calls wait(). None of them may block.
class Loop {
 public:
  boost::asio::io_context& context() noexcept { return context_; }
  /// Runs handlers until one of them calls wake(), or the time is over.
  void wait(std::chrono::steady_clock::duration longest);
  void wake() { context_.stop(); }

 private:
  boost::asio::io_context context_;
  boost::asio::executor_work_guard<boost::asio::io_context::executor_type> work_{
      context_.get_executor()};
};

/// Reads a descriptor whenever it has bytes. While the loop runs, destroy it only if is_done().
class PipeReader {
 public:
  /// Gets what was read, and at the end an empty text.
  using Receiver = std::function<void(std::string_view)>;

  /// Takes over the descriptor. While `is_held` returns true, nothing is read.
  PipeReader(Loop& loop, int descriptor, Receiver receive, std::function<bool()> is_held = {});
  PipeReader(const PipeReader&) = delete;
  PipeReader& operator=(const PipeReader&) = delete;

  /// Goes on reading, unless it is still held.
  void resume();
  /// Reads what the pipe holds now, even if it is held.
  void catch_up();
  /// Does that for the last time. A process that could not be killed may keep the pipe open.
  void finish();
  bool is_done() const noexcept { return !pipe_.is_open() && !is_waiting_; }

 private:
  std::size_t read();
  void close();

  boost::asio::posix::stream_descriptor pipe_;
  Receiver receive_;
  std::function<bool()> is_held_;
  bool is_waiting_ = false;
};

/// Writes to a pipe that no other process writes to. Do not destroy it while the loop runs.
class PipeWriter {
 public:
  /// Takes over the descriptor.
  PipeWriter(Loop& loop, int descriptor) : pipe_(loop.context(), descriptor) {}
  PipeWriter(const PipeWriter&) = delete;
  PipeWriter& operator=(const PipeWriter&) = delete;

  /// Queues the bytes. They are dropped if the reader is gone.
  void add(std::string_view bytes);
  bool is_idle() const noexcept { return writing_.empty(); }
  /// Drops what is queued.
  void close();

 private:
  void write_next();

  boost::asio::posix::stream_descriptor pipe_;
  std::string writing_, queued_;
};

}  // namespace tersum::tools
