#include "src/tools/run/io/writer.hpp"

#include <fcntl.h>
#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <climits>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <string>
#include <thread>
#include <utility>

#include <boost/asio/post.hpp>

namespace tersum::tools {
namespace {

constexpr std::size_t kChunkBytes = 65536;

/// The whole lines that a pipe takes in one piece, which no other writer can splice; at least one.
std::string_view first_lines(std::string_view bytes) {
  if (bytes.size() <= PIPE_BUF) return bytes;
  std::size_t end = bytes.find_last_of("\r\n", PIPE_BUF - 1);
  if (end == std::string_view::npos) end = std::min(bytes.find('\n'), bytes.size());
  return bytes.substr(0, end + 1);
}

}  // namespace

Destination::Destination(int descriptor)
    : descriptor_(descriptor), is_terminal_(::isatty(descriptor) == 1 || errno == EIO) {}

Destination::~Destination() {
  if (!file_.empty() && descriptor_ >= 0) ::close(descriptor_);
}

void Destination::write(std::string_view bytes) {
  if (descriptor_ < 0 && !has_failed_) {
    descriptor_ = ::open(file_.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0666);
    has_failed_ = descriptor_ < 0;
    if (has_failed_) error_ = errno;
  }
  while (!bytes.empty() && !has_failed_) {
    const ssize_t count = ::write(descriptor_, bytes.data(), bytes.size());
    if (count >= 0) {
      bytes.remove_prefix(static_cast<std::size_t>(count));
    } else if (errno == EAGAIN) {  // Another program has made it non-blocking.
      pollfd writable{descriptor_, POLLOUT, 0};
      ::poll(&writable, 1, -1);
    } else if (errno != EINTR) {
      has_failed_ = true;
      const bool has_left = errno == EPIPE || errno == ECONNRESET || (is_terminal_ && errno == EIO);
      error_ = has_left ? 0 : errno;
    }
  }
}

struct Writer::Queue {
  struct Chunk {
    std::shared_ptr<Destination> destination;
    std::string bytes;
  };

  void write_all() {
    std::unique_lock lock(mutex);
    for (;;) {
      changed.wait(lock, [this] { return !chunks.empty() || !tell_loop; });
      if (!tell_loop) return;
      const Chunk chunk = std::move(chunks.front());
      chunks.pop_front();
      is_writing = true;
      lock.unlock();
      std::string_view rest = chunk.bytes;
      do {  // An empty chunk creates its file.
        const std::string_view lines = first_lines(rest);
        chunk.destination->write(lines);
        rest.remove_prefix(lines.size());
        backlog -= lines.size();
      } while (!rest.empty());
      lock.lock();
      is_writing = false;
      if (tell_loop) tell_loop();
    }
  }

  std::mutex mutex;
  std::condition_variable changed;
  std::deque<Chunk> chunks;
  bool is_writing = false;
  std::function<void()> tell_loop;  // empty once the Writer is gone
  std::atomic<std::size_t> backlog = 0;
};

Writer::Writer(Loop& loop, std::size_t limit, std::function<void()> on_progress)
    : queue_(std::make_shared<Queue>()), limit_(limit) {
  queue_->tell_loop = [&loop, handler = std::move(on_progress)] {
    boost::asio::post(loop.context(), handler);
  };
}

Writer::~Writer() {
  const std::lock_guard lock(queue_->mutex);
  queue_->tell_loop = nullptr;
  queue_->changed.notify_one();
}

void Writer::add(const std::shared_ptr<Destination>& destination, std::string_view bytes) {
  if (!std::exchange(has_thread_, true)) std::thread(&Queue::write_all, queue_).detach();
  const std::lock_guard lock(queue_->mutex);
  auto& chunks = queue_->chunks;
  if (chunks.empty() || chunks.back().destination != destination ||
      chunks.back().bytes.size() + bytes.size() > kChunkBytes) {
    chunks.push_back({destination, {}});
  }
  chunks.back().bytes += bytes;
  queue_->backlog += bytes.size();
  queue_->changed.notify_one();
}

std::size_t Writer::backlog() const noexcept {
  return queue_->backlog;
}

bool Writer::is_idle() const {
  const std::lock_guard lock(queue_->mutex);
  return queue_->chunks.empty() && !queue_->is_writing;
}

bool Writer::is_full() noexcept {
  is_full_ = backlog() >= (is_full_ ? limit_ - limit_ / 16 : limit_);
  return is_full_;
}

}  // namespace tersum::tools
