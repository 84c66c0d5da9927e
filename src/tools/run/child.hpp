// One rank's process.
#pragma once

#include <sys/types.h>

#include <string>
#include <utility>
#include <vector>

namespace tersum::tools {

struct ChildOptions {
  std::vector<std::string> command;  ///< program and arguments; searched in PATH
  std::vector<std::pair<std::string, std::string>> environment;  ///< on top of this process's own
  std::vector<std::pair<std::string, std::string>> defaults;     ///< where neither has the variable
  std::string python_path;      ///< if not empty, where Python looks for modules first
  bool inherit_stdin = false;   ///< otherwise /dev/null
  bool pipe_stdin = false;      ///< a pipe in place of /dev/null
  bool inherit_output = false;  ///< otherwise pipes
  /// Beside those that this process ignores. They are blocked too, because a program may install a
  /// handler all the same, as ssh does on a shared connection.
  std::vector<int> ignored_signals;
};

struct Child {
  pid_t pid = -1;
  int output = -1;  ///< read end, non-blocking; -1 if inherited
  int error = -1;
  int input = -1;  ///< write end, if a pipe was asked for
};

/// A variable of this process; `otherwise` if it is not set or empty.
std::string inherited(const char* name, std::string otherwise);

/// All variables of this process, as NAME=VALUE.
std::vector<std::string> all_inherited();

/// Sets these variables of this process, which are NAME=VALUE, in linear time. The last one counts.
void inherit(const std::vector<std::string>& variables);

/// Starts a process in a process group of its own (its id is the pid); it dies when the caller
/// does. Other signals are unblocked, and SIGPIPE and SIGXFSZ are as usual in it. Throws
/// std::system_error with the reason if it cannot be started.
Child start_child(const ChildOptions& options);

}  // namespace tersum::tools
