// Carries the output of child processes to this process's standard output and error.
#pragma once

#include <poll.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "src/tools/run/child.hpp"
#include "src/tools/run/output.hpp"

namespace tersum::tools {

struct RelayOptions {
  std::string prefix;            ///< stands in front of each line
  std::filesystem::path folder;  ///< if not empty, its files stdout and stderr get a copy
  /// If set, it sees whole lines of the standard output first, and may remove some.
  std::function<void(std::string&)> filter;
};

/// Never blocks on a slow reader. It stops reading instead, so that the children wait.
class Relay {
 public:
  Relay() = default;
  ~Relay();
  Relay(const Relay&) = delete;
  Relay& operator=(const Relay&) = delete;

  /// Takes over the child's pipes.
  void add(const Child& child, const RelayOptions& options);
  /// Moves output until some has moved, one of `others` is ready, or the timeout (-1: none) ends.
  void wait(std::vector<pollfd>& others, int timeout_ms);
  /// Takes what the pipes hold now, however long the backlog is.
  void catch_up();
  /// Does that for the last time. A process that could not be killed may keep a pipe open.
  void finish();

  void print(const std::string& lines) { output_.add(lines); }
  void say(const std::string& text) { error_.add("tersum-run: " + text + "\n"); }
  /// Says so, and returns true, if the standard output could not be written.
  bool report_lost_output();
  /// Forgets the backlog.
  void drop() noexcept;
  bool has_backlog() const noexcept;
  /// Whether the children's standard output is being read.
  bool is_reading() const noexcept;

 private:
  struct Stream {
    int descriptor;
    LinePrefixer lines;
    OutputSink* sink;
    std::function<void(std::string&)> filter;
    std::filesystem::path path;  // of the copy
    std::ofstream copy;
  };

  bool read(Stream& stream);
  void close(Stream& stream);

  OutputSink output_{STDOUT_FILENO};
  OutputSink error_{STDERR_FILENO};
  std::vector<Stream> streams_;
  std::set<std::filesystem::path> folders_;  // a replacement appends to the files of its rank
};

}  // namespace tersum::tools
