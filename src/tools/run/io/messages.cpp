#include "src/tools/run/io/messages.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <charconv>
#include <cstdint>
#include <stdexcept>

namespace tersum::tools {
namespace {

constexpr std::string_view kMark = "\x1etersum-run:";
constexpr std::size_t kLengthDigits = 8;

void check_length(std::size_t length) {
  if (length <= kMaxMessageBytes) return;
  throw std::runtime_error("a message has " + std::to_string(length) + " bytes, but the limit is " +
                           std::to_string(kMaxMessageBytes >> 20) + " MiB");
}

/// Where the first mark begins, even if it is not complete yet; else the end.
std::size_t first_mark(std::string_view bytes) {
  std::size_t at = bytes.find(kMark.front());
  while (at != std::string_view::npos && !kMark.starts_with(bytes.substr(at, kMark.size())))
    at = bytes.find(kMark.front(), at + 1);
  return std::min(at, bytes.size());
}

}  // namespace

Message to_bytes(std::string_view text) {
  return Message::binary(std::vector<std::uint8_t>(text.begin(), text.end()));
}

Message to_bytes(const std::vector<std::string>& texts) {
  Message fields = Message::array();
  for (const std::string& text : texts) fields.push_back(to_bytes(text));
  return fields;
}

std::string text_in(const Message& field) {
  return {field.get_binary().begin(), field.get_binary().end()};
}

std::vector<std::string> texts_in(const Message& field) {
  std::vector<std::string> texts;
  for (const Message& text : field) texts.push_back(text_in(text));
  return texts;
}

std::string encode(const Message& message) {
  std::string body;
  Message::to_cbor(message, body);
  check_length(body.size());
  const std::string length = std::to_string(body.size());
  return std::string(kMark).append(kLengthDigits - length.size(), '0').append(length).append(body);
}

void MessageReader::add(std::string_view bytes) {
  bytes_.erase(0, taken_).append(bytes);
  taken_ = 0;
}

std::optional<Message> MessageReader::next(std::string& other) {
  std::string_view rest = std::string_view(bytes_).substr(taken_);
  const std::size_t start = first_mark(rest), header = kMark.size() + kLengthDigits;
  other += rest.substr(0, start);
  rest.remove_prefix(start);
  taken_ += start;
  if (rest.size() < header) return std::nullopt;
  std::size_t length = 0;
  std::from_chars(rest.data() + kMark.size(), rest.data() + header, length);
  check_length(length);
  if (rest.size() < header + length) return std::nullopt;
  taken_ += header + length;
  return Message::from_cbor(rest.data() + header, rest.data() + header + length);
}

bool Heartbeat::is_due() {
  const auto now = std::chrono::steady_clock::now();
  if (now - last_ < interval_) return false;
  last_ = now;
  ++unanswered_;
  return true;
}

std::unique_ptr<PipeReader> Inbox::listen(Loop& loop) {
  const auto receive = [this, &loop](std::string_view bytes) {
    has_ended_ |= bytes.empty();
    heartbeat.on_sign_of_life();
    reader_.add(bytes);
    loop.wake();
  };
  return std::make_unique<PipeReader>(loop, ::fcntl(STDIN_FILENO, F_DUPFD_CLOEXEC, 0), receive);
}

std::optional<Message> Inbox::next() {
  for (std::string other;;) {
    std::optional<Message> message = reader_.next(other);
    if (!other.empty()) throw std::runtime_error("the launcher is another version of tersum-run");
    if (!message || message->at("type") != "beat") return message;
  }
}

Message Inbox::await() {
  Loop loop;
  const auto input = listen(loop);
  for (;;) {
    if (std::optional<Message> message = next()) return std::move(*message);
    if (is_broken()) throw std::runtime_error("the launcher is gone");
    loop.wait(heartbeat.interval());
    heartbeat.is_due();  // only counts: the launcher expects no beats before the ranks start
  }
}

}  // namespace tersum::tools
