// How the tersum-run that the user starts (the launcher) talks to the one on each host (its agent).
//
// The launcher writes messages to the agent's standard input:
//   start VERSION DIRECTORY INDEX NAME RANKS,... COUNT ARGUMENT... VARIABLE...
//   go HOST:PORT...      every host's answer to "start"
//   signal NUMBER        the user has sent it
//   failed               another host has failed
//   finished             a rank of the elastic job has ended with status 0
//   beat
// The agent answers with marked lines in its standard output: "ready HOST:PORT", "failed CODE" and
// "beat". Either side takes the end of its input, or a long silence, for the other's death.
// In an elastic job it also answers "reached COUNT" for the ranks that run, and "ended COUNT CODE".
#pragma once

#include <chrono>
#include <deque>
#include <string>
#include <vector>

namespace tersum::tools {

using Message = std::vector<std::string>;

/// Each field ends with a zero byte, which no argument or variable contains. Their number is first.
std::string encode(const Message& message);
/// The line that carries an agent's answer.
std::string encode_answer(const std::string& answer);
/// Removes the answers from whole lines of an agent's output, and returns them.
std::vector<std::string> take_answers(std::string& lines);

/// Paces heartbeats, and notices silence. It counts beats and not seconds, so that a pause of the
/// whole job is no silence.
class Heartbeat {
 public:
  explicit Heartbeat(std::chrono::milliseconds timeout) : interval_(timeout / kBeatsPerTimeout) {}

  /// True once in each interval: then send a beat.
  bool is_due();
  int interval_ms() const noexcept { return static_cast<int>(interval_.count()); }
  void on_sign_of_life() noexcept { unanswered_ = 0; }
  bool is_peer_silent() const noexcept { return unanswered_ > kBeatsPerTimeout; }

 private:
  static constexpr int kBeatsPerTimeout = 10;
  std::chrono::milliseconds interval_;
  std::chrono::steady_clock::time_point last_;
  int unanswered_ = 0;
};

/// The agent's end of the link.
class LauncherLink {
 public:
  /// Reads from the standard input, which poll() must have called readable.
  void read();
  /// The next message other than a beat, or an empty one if none is complete.
  Message next();
  /// Waits for that message. Throws std::runtime_error if the launcher is gone.
  Message await();
  bool is_broken() const noexcept { return has_ended_ || heartbeat.is_peer_silent(); }

  Heartbeat heartbeat{std::chrono::minutes(1)};

 private:
  std::deque<std::string> fields_;
  std::string partial_field_;
  bool has_ended_ = false;
};

}  // namespace tersum::tools
