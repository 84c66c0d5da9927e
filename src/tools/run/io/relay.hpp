// Carries the output of ranks to this process's standard output and error, or to the launcher.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <string>
#include <string_view>

#include "src/tools/run/io/loop.hpp"
#include "src/tools/run/io/messages.hpp"
#include "src/tools/run/io/writer.hpp"

namespace tersum::tools {

enum class Stream : std::uint8_t { Output, Error };
inline constexpr std::array kStreams = {Stream::Output, Stream::Error};

/// So much is kept of each stream that is not read, or of both if they are one file.
inline constexpr std::size_t kMaxUnreadBytes = 64u << 20;

struct RankOutput {
  int rank = 0;
  std::array<int, 2> pipes{};    ///< one for each stream
  std::string prefix;            ///< stands in front of each line
  std::filesystem::path folder;  ///< if not empty, its files stdout and stderr get a copy
};

/// Never blocks on a slow reader. At its limit it stops reading instead, so that the ranks wait.
/// Output that is written wakes the loop.
class Relay {
 public:
  /// An agent's relay sends all as messages, through the standard output.
  Relay(Loop& loop, bool is_agent);

  /// Takes over the pipes.
  void add(const RankOutput& output);
  /// Takes what the pipes of this rank hold now, however long the backlog is.
  void catch_up(int rank);

  /// `lines` must be whole ones.
  void print(Stream stream, std::string_view lines);
  void say(const std::string& text) { print(Stream::Error, "tersum-run: " + text + "\n"); }
  /// Sends a message to the launcher, if there is one.
  void send(const Message& message);

  bool is_full(Stream stream) noexcept { return writer_of(stream).is_full(); }
  /// Stops or resumes reading this stream of all ranks.
  void hold(Stream stream, bool is_held);

  /// The user has asked the job to end. There is some more room, so that ranks that print can save.
  /// finish() gives up on a reader that takes nothing for 5 s. If it runs already, this is hurry().
  void interrupt(int signal);
  /// finish() gives up after a second.
  void hurry() noexcept { hurries_ = true; }
  /// Takes the rest from the pipes, and calls `turn` until all is written. That must run the loop,
  /// for less than a second. Returns `exit_code`, or in place of 0 a failure if output is lost.
  int finish(int exit_code, const std::function<void()>& turn);

 private:
  struct Source {
    Source(int its_rank, Loop& loop, int pipe, PipeReader::Receiver receive,
           std::function<bool()> is_held)
        : rank(its_rank), reader(loop, pipe, std::move(receive), std::move(is_held)) {}
    int rank;
    PipeReader reader;
  };
  struct Copy {
    std::shared_ptr<Destination> file;
    bool is_reported = false;
  };

  Writer& writer_of(Stream stream) noexcept;
  std::shared_ptr<Destination> copy_in(const std::filesystem::path& folder, Stream stream);
  void on_progress();
  void report_failed_copies();
  bool write_backlog(const std::function<void()>& turn);

  Loop& loop_;
  bool is_agent_;
  bool is_one_file_;  // then one writer serves both streams, which keeps their lines whole
  std::shared_ptr<Destination> output_, error_;
  Writer output_writer_, error_writer_, copy_writer_;
  std::list<Source> sources_;
  std::map<std::filesystem::path, Copy> copies_;  // a replacement appends to those of its rank
  std::map<Stream, bool> is_held_;
  int interrupt_ = 0;
  bool hurries_ = false, is_finishing_ = false;
};

}  // namespace tersum::tools
