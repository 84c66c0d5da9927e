#include "src/tools/run/child.hpp"

#include <fcntl.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdlib>
#include <string_view>
#include <system_error>
#include <unordered_map>

namespace tersum::tools {
namespace {

[[noreturn]] void fail(int error, const std::string& what) {
  throw std::system_error(error, std::generic_category(), what);
}

/// Closes itself; both ends close-on-exec.
struct Pipe {
  std::array<int, 2> ends{-1, -1};

  explicit Pipe(bool wanted = true) {
    if (wanted && ::pipe2(ends.data(), O_CLOEXEC) != 0) fail(errno, "cannot make a pipe");
  }
  ~Pipe() {
    close(0);
    close(1);
  }
  Pipe(const Pipe&) = delete;
  Pipe& operator=(const Pipe&) = delete;
  void close(std::size_t end) {
    if (ends[end] >= 0) ::close(ends[end]);
    ends[end] = -1;
  }
  int release(std::size_t end) { return std::exchange(ends[end], -1); }
};

/// This process's variables and the `changes`. Of those with one name, the last change counts.
std::vector<std::string> environment_with(const std::vector<std::string>& changes) {
  const auto name_of = [](std::string_view entry) { return entry.substr(0, entry.find('=')); };
  std::unordered_map<std::string_view, const std::string*> last;
  for (const std::string& change : changes) last[name_of(change)] = &change;
  std::vector<std::string> merged;
  for (char** entry = environ; *entry; ++entry) {
    if (!last.contains(name_of(*entry))) merged.emplace_back(*entry);
  }
  for (const std::string& change : changes) {
    if (last[name_of(change)] == &change) merged.push_back(change);
  }
  return merged;
}

std::vector<std::string> merged_environment(const ChildOptions& options) {
  std::vector<std::string> changes;
  for (const auto& [name, value] : options.environment) changes.push_back(name + "=" + value);
  std::vector<std::string> merged = environment_with(changes);
  if (!options.python_path.empty()) {
    const std::string name = "PYTHONPATH=";
    const auto given = std::ranges::find_if(
        merged, [&](const std::string& entry) { return entry.starts_with(name); });
    if (given == merged.end())
      merged.push_back(name + options.python_path);
    else
      given->insert(name.size(), options.python_path + ":");
  }
  for (const auto& [name, value] : options.defaults) {
    const bool set = std::ranges::any_of(
        merged, [&](const std::string& entry) { return entry.starts_with(name + "="); });
    if (!set) merged.push_back(name + "=" + value);
  }
  return merged;
}

std::vector<char*> pointers(std::vector<std::string>& texts) {
  std::vector<char*> result;
  for (std::string& text : texts) result.push_back(text.data());
  result.push_back(nullptr);
  return result;
}

/// Everything between fork and exec: only calls that are safe there. Returns only on failure.
void become(char* const* arguments, char* const* environment, const ChildOptions& options,
            const Pipe& input, const Pipe& output, const Pipe& error, pid_t parent) {
  ::setpgid(0, 0);
  ::prctl(PR_SET_PDEATHSIG, SIGKILL);
  if (::getppid() != parent) ::_exit(127);  // the parent died before the line above
  if (!options.inherit_stdin) {
    const int source = options.pipe_stdin ? input.ends[0] : ::open("/dev/null", O_RDONLY);
    if (source < 0 || ::dup2(source, STDIN_FILENO) < 0) return;
    if (source != STDIN_FILENO) ::close(source);
  }
  if (!options.inherit_output &&
      (::dup2(output.ends[1], STDOUT_FILENO) < 0 || ::dup2(error.ends[1], STDERR_FILENO) < 0)) {
    return;
  }
  ::signal(SIGPIPE, SIG_DFL);
  ::signal(SIGXFSZ, SIG_DFL);
  sigset_t blocked;
  ::sigemptyset(&blocked);
  for (const int signal : options.ignored_signals) {
    ::signal(signal, SIG_IGN);
    ::sigaddset(&blocked, signal);
  }
  ::sigprocmask(SIG_SETMASK, &blocked, nullptr);
  ::execvpe(arguments[0], arguments, environment);
}

}  // namespace

std::string inherited(const char* name, std::string otherwise) {
  const char* value = std::getenv(name);
  return value != nullptr && *value != '\0' ? value : otherwise;
}

std::vector<std::string> all_inherited() {
  return merged_environment({});
}

void inherit(const std::vector<std::string>& variables) {
  // setenv() would search all variables for each one. Both lists must last as long as the process.
  static auto& entries = *new std::vector<std::string>;
  static auto& list = *new std::vector<char*>;
  entries = environment_with(variables);
  list = pointers(entries);
  environ = list.data();
}

Child start_child(const ChildOptions& options) {
  std::vector<std::string> command = options.command;
  std::vector<std::string> environment = merged_environment(options);
  const std::vector<char*> arguments = pointers(command);
  const std::vector<char*> variables = pointers(environment);
  Pipe input(options.pipe_stdin);
  Pipe output(!options.inherit_output);
  Pipe error(!options.inherit_output);
  Pipe failure;  // closed by exec, or carries errno

  const pid_t parent = ::getpid();
  const pid_t pid = ::fork();
  if (pid < 0) fail(errno, "cannot fork");
  if (pid == 0) {
    become(arguments.data(), variables.data(), options, input, output, error, parent);
    const int why = errno;
    const ssize_t ignored = ::write(failure.ends[1], &why, sizeof(why));
    ::_exit(ignored == sizeof(why) ? 127 : 126);
  }
  ::setpgid(pid, pid);  // whoever comes first; after it, signals to the group reach the child
  failure.close(1);
  int why = 0;
  ssize_t count;
  do {
    count = ::read(failure.ends[0], &why, sizeof(why));
  } while (count < 0 && errno == EINTR);
  if (count == sizeof(why)) {
    ::waitpid(pid, nullptr, 0);
    fail(why, options.command.front());
  }
  for (Pipe* pipe : {&output, &error}) {
    if (pipe->ends[0] >= 0) ::fcntl(pipe->ends[0], F_SETFL, O_NONBLOCK);
  }
  return {pid, output.release(0), error.release(0), input.release(1)};
}

}  // namespace tersum::tools
