#include "src/tools/run/relay.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>

namespace tersum::tools {
namespace {

constexpr std::size_t kMaxBacklogBytes = 1u << 20;
constexpr std::size_t kReadBytes = 16384;
constexpr int kReadsToEmptyPipe = 64;  // a pipe holds 1 MiB at most, unless made larger

}  // namespace

Relay::~Relay() {
  for (const Stream& stream : streams_) ::close(stream.descriptor);
}

void Relay::add(const Child& child, const RelayOptions& options) {
  const LinePrefixer lines(options.prefix);
  streams_.push_back({child.output, lines, &output_, options.filter, {}, {}});
  streams_.push_back({child.error, lines, &error_, {}, {}, {}});
  if (options.folder.empty()) return;
  const bool is_new = folders_.insert(options.folder).second;
  for (auto stream = streams_.end() - 2; stream != streams_.end(); ++stream) {
    stream->path = options.folder / (stream->sink == &output_ ? "stdout" : "stderr");
    stream->copy.open(stream->path, is_new ? std::ios::trunc : std::ios::app);
  }
}

void Relay::wait(std::vector<pollfd>& others, int timeout_ms) {
  std::vector<pollfd> polled;
  for (const OutputSink* sink : {&output_, &error_})
    polled.push_back({sink->backlog_bytes() > 0 ? sink->descriptor() : -1, POLLOUT, 0});
  for (const Stream& stream : streams_) {
    const bool wanted = stream.sink->backlog_bytes() < kMaxBacklogBytes;
    polled.push_back({wanted ? stream.descriptor : -1, POLLIN, 0});
  }
  polled.insert(polled.end(), others.begin(), others.end());
  if (::poll(polled.data(), polled.size(), timeout_ms) <= 0) return;
  std::copy(polled.end() - std::ssize(others), polled.end(), others.begin());
  if (polled[0].revents) output_.write_some();
  if (polled[1].revents) error_.write_some();
  for (std::size_t i = 0; i < streams_.size(); ++i) {
    if (polled[2 + i].revents) read(streams_[i]);
  }
  std::erase_if(streams_, [](const Stream& stream) { return stream.descriptor < 0; });
}

/// Returns whether there was something to read.
bool Relay::read(Stream& stream) {
  std::array<char, kReadBytes> chunk;
  const ssize_t count = ::read(stream.descriptor, chunk.data(), chunk.size());
  if (count <= 0) {
    if (count == 0 || (errno != EAGAIN && errno != EINTR)) close(stream);
    return false;
  }
  if (!stream.path.empty() && !stream.copy.write(chunk.data(), count).flush()) {
    say("cannot write " + stream.path.string() + ", which is incomplete");
    stream.path.clear();
  }
  std::string lines = stream.lines.add({chunk.data(), static_cast<std::size_t>(count)});
  if (stream.filter) stream.filter(lines);
  stream.sink->add(lines);
  return true;
}

void Relay::close(Stream& stream) {
  stream.sink->add(stream.lines.finish());
  ::close(stream.descriptor);
  stream.descriptor = -1;
}

void Relay::catch_up() {
  for (Stream& stream : streams_) {
    for (int i = 0; i < kReadsToEmptyPipe && read(stream);) ++i;
  }
  std::erase_if(streams_, [](const Stream& stream) { return stream.descriptor < 0; });
}

void Relay::finish() {
  catch_up();
  for (Stream& stream : streams_) close(stream);
  streams_.clear();
}

bool Relay::report_lost_output() {
  if (output_.error() == 0) return false;
  say(std::string("cannot write the standard output: ") + std::strerror(output_.error()));
  return true;
}

void Relay::drop() noexcept {
  output_.drop();
  error_.drop();
}

bool Relay::has_backlog() const noexcept {
  return output_.backlog_bytes() + error_.backlog_bytes() > 0;
}

bool Relay::is_reading() const noexcept {
  return output_.backlog_bytes() < kMaxBacklogBytes;
}

}  // namespace tersum::tools
