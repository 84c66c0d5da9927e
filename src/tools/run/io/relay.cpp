#include "src/tools/run/io/relay.hpp"

#include <sys/stat.h>
#include <unistd.h>

#include <chrono>
#include <cstring>
#include <optional>
#include <utility>

#include "src/tools/run/io/output.hpp"

namespace tersum::tools {
namespace {

/// The launcher keeps unread output. An agent only bridges the network, and messages wait behind it.
constexpr std::size_t kMaxUnsentBytes = 1u << 20;
constexpr std::size_t kForLastWords = 16u << 20;
constexpr auto kForStalledReader = std::chrono::seconds(5);
constexpr auto kInHurry = std::chrono::seconds(1);

bool are_one_file(int first, int second) {
  struct stat one = {};
  struct stat other = {};
  return ::fstat(first, &one) == 0 && ::fstat(second, &other) == 0 && one.st_dev == other.st_dev &&
         one.st_ino == other.st_ino;
}

}  // namespace

Relay::Relay(Loop& loop, bool is_agent)
    : loop_(loop),
      is_agent_(is_agent),
      is_one_file_(is_agent || are_one_file(STDOUT_FILENO, STDERR_FILENO)),
      output_(std::make_shared<Destination>(STDOUT_FILENO)),
      error_(is_one_file_ ? output_ : std::make_shared<Destination>(STDERR_FILENO)),
      output_writer_(loop, is_agent ? kMaxUnsentBytes : kMaxUnreadBytes, [this] { on_progress(); }),
      error_writer_(loop, kMaxUnreadBytes, [this] { on_progress(); }),
      copy_writer_(loop, kMaxUnreadBytes, [this] {
        report_failed_copies();
        on_progress();
      }) {}

Writer& Relay::writer_of(Stream stream) noexcept {
  return stream == Stream::Output || is_one_file_ ? output_writer_ : error_writer_;
}

std::shared_ptr<Destination> Relay::copy_in(const std::filesystem::path& folder, Stream stream) {
  if (folder.empty()) return nullptr;
  const std::filesystem::path path = folder / (stream == Stream::Output ? "stdout" : "stderr");
  std::shared_ptr<Destination>& file = copies_[path].file;
  if (!file) file = std::make_shared<Destination>(path);
  copy_writer_.add(file, {});
  return file;
}

void Relay::add(const RankOutput& output) {
  sources_.remove_if([](const Source& source) { return source.reader.is_done(); });
  for (const Stream stream : kStreams) {
    auto receive = [this, stream, lines = LinePrefixer(output.prefix),
                    copy = copy_in(output.folder, stream)](std::string_view bytes) mutable {
      if (copy) copy_writer_.add(copy, bytes);
      print(stream, bytes.empty() ? lines.finish() : lines.add(bytes));
    };
    const auto is_held = [this, stream] {
      return is_held_[stream] || is_full(stream) || copy_writer_.is_full();
    };
    const int pipe = output.pipes.at(static_cast<std::size_t>(stream));
    sources_.emplace_back(output.rank, loop_, pipe, std::move(receive), is_held);
  }
}

void Relay::catch_up(int rank) {
  for (Source& source : sources_) {
    if (source.rank == rank) source.reader.catch_up();
  }
}

void Relay::print(Stream stream, std::string_view lines) {
  if (lines.empty()) return;
  if (is_agent_) {
    send({{"type", "output"}, {"stream", stream}, {"lines", to_bytes(lines)}});
  } else {
    writer_of(stream).add(stream == Stream::Output ? output_ : error_, lines);
  }
}

void Relay::send(const Message& message) {
  if (is_agent_) output_writer_.add(output_, encode(message));
}

void Relay::hold(Stream stream, bool is_held) {
  is_held_[stream] = is_held;
  on_progress();
}

void Relay::on_progress() {
  for (Source& source : sources_) source.reader.resume();
  loop_.wake();
}

void Relay::report_failed_copies() {
  for (auto& [path, copy] : copies_) {
    if (copy.file->error() != 0 && !std::exchange(copy.is_reported, true))
      say("cannot write " + path.string() + ", which is incomplete");
  }
}

void Relay::interrupt(int signal) {
  interrupt_ = signal;
  hurries_ |= is_finishing_;
  for (Writer* writer : {&output_writer_, &error_writer_, &copy_writer_})
    writer->set_limit(kMaxUnreadBytes + kForLastWords);
  on_progress();
}

int Relay::finish(int exit_code, const std::function<void()>& turn) {
  is_finishing_ = true;
  for (Source& source : sources_) source.reader.finish();
  const bool is_written = write_backlog(turn);
  if (exit_code != 0) return exit_code;
  if (!is_written) return interrupt_ != 0 ? 128 + interrupt_ : 1;
  if (output_->error() == 0) return 0;
  say(std::string("cannot write the standard output: ") + std::strerror(output_->error()));
  write_backlog(turn);
  return 1;
}

/// Returns false if it has given up.
bool Relay::write_backlog(const std::function<void()>& turn) {
  using Clock = std::chrono::steady_clock;
  const auto backlog = [this] {
    return output_writer_.backlog() + error_writer_.backlog() + copy_writer_.backlog();
  };
  Clock::time_point moved_at = Clock::now();
  std::optional<Clock::time_point> deadline;
  for (std::size_t before = backlog();; turn()) {
    if (copy_writer_.is_idle()) {
      report_failed_copies();
      if (output_writer_.is_idle() && error_writer_.is_idle()) return true;
    }
    const Clock::time_point now = Clock::now();
    if (const std::size_t left = backlog(); std::exchange(before, left) != left) moved_at = now;
    if (hurries_ && !deadline) deadline = now + kInHurry;
    if (deadline && now > *deadline) return false;
    if (interrupt_ != 0 && now - moved_at > kForStalledReader) return false;
  }
}

}  // namespace tersum::tools
