// How the tersum-run that the user starts (the launcher) talks to the one on each host (its agent).
//
// A message is a map with named fields. Its field "type" says which others it has.
// The launcher writes these to the agent's standard input:
//   start     version, directory, arguments, variables, ignored_signals, index, name, is_remote,
//             layout (the number of ranks on each host)
//   go        endpoints: every host's "ready"
//   signal    number: the user has sent it
//   hold      stream, is_held: whether the launcher has no room for more of that stream
//   failed    another host has failed
//   finished  a rank of the elastic job has ended with status 0
//   lost      no host has the state of the elastic job any more
// The agent writes these to its standard output:
//   ready     address, port
//   output    stream, lines
//   failed    code
//   reached   count: how far the running members of an elastic job have come
//   state     is_here: whether this host has a member of the elastic job, or may still found it
//   ended     count, code: of a rank of an elastic job
// Both send "beat", and take the end of their input, or a long silence, for the other's death.
// Both always read, so no message waits for the user to read output.
#pragma once

#include <chrono>
#include <cstddef>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include <nlohmann/json.hpp>

#include "src/tools/run/io/loop.hpp"

namespace tersum::tools {

using Message = nlohmann::json;

/// Linux allows 6 MiB of arguments and variables at most.
inline constexpr std::size_t kMaxMessageBytes = 16u << 20;

/// A field for text that need not be UTF-8, as arguments, variables, paths and output.
Message to_bytes(std::string_view text);
Message to_bytes(const std::vector<std::string>& texts);
std::string text_in(const Message& field);
std::vector<std::string> texts_in(const Message& field);

/// A mark, the length, and the message as CBOR. Throws std::runtime_error if it is too large.
std::string encode(const Message& message);

/// Finds the messages in a stream, which may also have other text, such as a login's banner.
class MessageReader {
 public:
  void add(std::string_view bytes);
  /// Returns the next message, if it is complete. The text before it is appended to `other`.
  /// Throws std::exception if a message is damaged or too large.
  std::optional<Message> next(std::string& other);

 private:
  std::string bytes_;
  std::size_t taken_ = 0;
};

/// Paces heartbeats, and notices silence. It counts beats and not seconds, so that a pause of the
/// whole job is no silence.
class Heartbeat {
 public:
  explicit Heartbeat(std::chrono::milliseconds timeout) : interval_(timeout / kBeatsPerTimeout) {}

  /// True once in each interval: then send a beat.
  bool is_due();
  std::chrono::milliseconds interval() const noexcept { return interval_; }
  void on_sign_of_life() noexcept { unanswered_ = 0; }
  bool is_peer_silent() const noexcept { return unanswered_ > kBeatsPerTimeout; }

 private:
  static constexpr int kBeatsPerTimeout = 10;
  std::chrono::milliseconds interval_;
  std::chrono::steady_clock::time_point last_;
  int unanswered_ = 0;
};

/// What an agent gets from the launcher.
class Inbox {
 public:
  /// Reads the standard input in this loop, until the result is destroyed. Input wakes the loop.
  std::unique_ptr<PipeReader> listen(Loop& loop);
  /// The next message other than a beat, if one has come.
  std::optional<Message> next();
  /// Waits for that message in a loop of its own. Throws std::runtime_error if the launcher is gone.
  Message await();
  bool is_broken() const noexcept { return has_ended_ || heartbeat.is_peer_silent(); }

  Heartbeat heartbeat{std::chrono::minutes(1)};

 private:
  MessageReader reader_;
  bool has_ended_ = false;
};

}  // namespace tersum::tools
