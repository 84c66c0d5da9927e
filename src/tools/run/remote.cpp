#include "src/tools/run/remote.hpp"

#include <signal.h>
#include <sys/wait.h>

#include <exception>
#include <filesystem>
#include <utility>

#include "src/tools/run/guard.hpp"

namespace tersum::tools {
namespace {

/// The most that ssh and a login may print before the agent answers, or while nobody reads it.
constexpr std::size_t kMaxBannerBytes = 16u << 20;

std::string quoted_for_shell(const std::string& text) {
  std::string quoted = "'";
  for (const char letter : text) quoted += letter == '\'' ? "'\\''" : std::string(1, letter);
  return quoted + "'";
}

/// The loader reads LD_LIBRARY_PATH before the agent can be sent any variable, and ssh carries
/// none. The login's own folders stay behind ours. Its shell may be csh, which has another syntax.
std::string remote_command(const std::string& program, const std::string& library_path) {
  if (library_path.empty()) return "exec " + quoted_for_shell(program) + " --agent";
  const std::string script =
      R"(export LD_LIBRARY_PATH="$1${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"; exec "$0" --agent)";
  return "exec /bin/sh -c " + quoted_for_shell(script) + " " + quoted_for_shell(program) + " " +
         quoted_for_shell(library_path);
}

}  // namespace

Child start_agent(const Host& host, const std::vector<std::string>& ssh_options,
                  const std::string& library_path) {
  const std::string program = std::filesystem::read_symlink("/proc/self/exe");
  ChildOptions options;
  options.pipe_stdin = true;
  options.command = {program, "--agent"};
  if (host.is_local) return start_child(options);
  // Nobody could answer a question of ssh. A shared connection would end with this job.
  options.command = {"ssh", "-T", "-oBatchMode=yes", "-oControlMaster=no"};
  options.command.insert(options.command.end(), ssh_options.begin(), ssh_options.end());
  options.command.insert(options.command.end(),
                         {"--", host.name, remote_command(program, library_path)});
  // If all processes here get a signal, ssh must live to carry it to the ranks.
  options.ignored_signals.assign(kForwarded.begin(), kForwarded.end());
  return start_child(options);
}

Remote::Remote(Loop& loop, Relay& relay, const Child& process, std::chrono::milliseconds timeout,
               std::function<void(const Message&)> on_message)
    : heartbeat(timeout),
      relay_(relay),
      pid_(process.pid),
      on_message_(std::move(on_message)),
      input_(loop, process.input),
      output_(loop, process.output, [this](std::string_view bytes) { on_output(bytes); }),
      error_(loop, process.error,
             [this](std::string_view text) { on_text(Stream::Error, text, text.empty()); }) {}

void Remote::beat() {
  if (heartbeat.is_due() && input_.is_idle()) send({{"type", "beat"}});
}

void Remote::kill() {
  if (is_running()) ::kill(-pid_, SIGKILL);
  is_killed_ = true;
}

std::optional<int> Remote::reap() {
  int status = 0;
  if (!is_running() || ::waitpid(pid_, &status, WNOHANG) <= 0) return std::nullopt;
  pid_ = 0;
  input_.close();
  output_.finish();
  error_.finish();
  return status;
}

void Remote::on_output(std::string_view bytes) try {
  if (!fault_.empty()) return;
  heartbeat.on_sign_of_life();
  messages_.add(bytes);
  for (;;) {
    std::string text;
    const std::optional<Message> message = messages_.next(text);
    on_text(Stream::Output, text, message || bytes.empty());
    if (!message || !fault_.empty()) return;
    has_answered_ = true;
    on_message_(*message);
  }
} catch (const std::exception& error) {
  fault_ = std::string("its answer cannot be read: ") + error.what();
}

void Remote::on_text(Stream stream, std::string_view text, bool ends) {
  if (!has_answered_ || relay_.is_full(stream)) {
    text_bytes_ += text.size();
    if (text_bytes_ > kMaxBannerBytes) {
      if (has_answered_) return;
      fault_ = "its login prints more than " + std::to_string(kMaxBannerBytes >> 20) + " MiB";
      return;
    }
  }
  LinePrefixer& lines = lines_.at(static_cast<std::size_t>(stream));
  relay_.print(stream, lines.add(text));
  if (ends) relay_.print(stream, lines.finish());
}

}  // namespace tersum::tools
