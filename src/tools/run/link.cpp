#include "src/tools/run/link.hpp"

#include <poll.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <stdexcept>
#include <string_view>
#include <utility>

namespace tersum::tools {
namespace {

constexpr std::string_view kMark = "\x1etersum-run-agent\x1e";

}  // namespace

std::string encode(const Message& message) {
  std::string bytes = std::to_string(message.size()) + '\0';
  for (const std::string& field : message) bytes.append(field).push_back('\0');
  return bytes;
}

std::string encode_answer(const std::string& answer) {
  return std::string(kMark) + answer + '\n';
}

std::vector<std::string> take_answers(std::string& lines) {
  std::vector<std::string> answers;
  for (std::size_t at = 0; (at = lines.find(kMark, at)) != std::string::npos;) {
    const std::size_t length = lines.find('\n', at) - at;
    answers.push_back(lines.substr(at + kMark.size(), length - kMark.size()));
    lines.erase(at, length + 1);
  }
  return answers;
}

bool Heartbeat::is_due() {
  const auto now = std::chrono::steady_clock::now();
  if (now - last_ < interval_) return false;
  last_ = now;
  ++unanswered_;
  return true;
}

void LauncherLink::read() {
  std::array<char, 16384> chunk;
  const ssize_t count = ::read(STDIN_FILENO, chunk.data(), chunk.size());
  if (count <= 0) {
    has_ended_ |= count == 0 || (errno != EAGAIN && errno != EINTR);
    return;
  }
  heartbeat.on_sign_of_life();
  for (const char byte : std::string_view(chunk.data(), static_cast<std::size_t>(count))) {
    if (byte == '\0') {
      fields_.push_back(std::exchange(partial_field_, {}));
    } else {
      partial_field_ += byte;
    }
  }
}

Message LauncherLink::next() {
  while (!fields_.empty() && std::stoul(fields_.front()) < fields_.size()) {
    const auto end = fields_.begin() + 1 + std::stol(fields_.front());
    Message message(fields_.begin() + 1, end);
    fields_.erase(fields_.begin(), end);
    if (message.at(0) != "beat") return message;
  }
  return {};
}

Message LauncherLink::await() {
  for (;;) {
    if (Message message = next(); !message.empty()) return message;
    if (is_broken()) throw std::runtime_error("the launcher is gone");
    pollfd input{STDIN_FILENO, POLLIN, 0};
    if (::poll(&input, 1, heartbeat.interval_ms()) > 0) read();
    heartbeat.is_due();  // only counts: the launcher expects no beats before the ranks start
  }
}

}  // namespace tersum::tools
