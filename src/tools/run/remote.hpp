// The launcher's connection to the agent of one host.
#pragma once

#include <sys/types.h>

#include <array>
#include <chrono>
#include <cstddef>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "src/tools/run/child.hpp"
#include "src/tools/run/hosts.hpp"
#include "src/tools/run/io/output.hpp"
#include "src/tools/run/io/relay.hpp"

namespace tersum::tools {

/// Starts the agent of a host, through ssh with these options unless it is this machine.
/// On another host, it looks for its libraries first in the folders of `library_path`.
Child start_agent(const Host& host, const std::vector<std::string>& ssh_options,
                  const std::string& library_path);

/// Exchanges messages with an agent, and prints what else ssh and the login write.
class Remote {
 public:
  /// Takes over the process and its pipes. Do not destroy it while the loop runs.
  Remote(Loop& loop, Relay& relay, const Child& process, std::chrono::milliseconds timeout,
         std::function<void(const Message&)> on_message);

  void send(const Message& message) { input_.add(encode(message)); }
  /// Sends a beat if one is due.
  void beat();
  void close_input() { input_.close(); }
  void kill();
  /// Returns the wait status once, when the process has ended and all its output is taken.
  std::optional<int> reap();

  bool is_running() const noexcept { return pid_ != 0; }
  bool is_killed() const noexcept { return is_killed_; }
  /// What is wrong with its output, which is then ignored; empty if nothing is.
  const std::string& fault() const noexcept { return fault_; }

  Heartbeat heartbeat;

 private:
  void on_output(std::string_view bytes);
  void on_text(Stream stream, std::string_view text, bool ends);

  Relay& relay_;
  pid_t pid_;
  std::function<void(const Message&)> on_message_;
  MessageReader messages_;
  std::array<LinePrefixer, 2> lines_{LinePrefixer(""), LinePrefixer("")};
  std::size_t text_bytes_ = 0;
  bool has_answered_ = false, is_killed_ = false;
  std::string fault_;
  PipeWriter input_;
  PipeReader output_, error_;
};

}  // namespace tersum::tools
