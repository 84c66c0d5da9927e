// What engines tell each other: why an operation or a group has failed, and what a rank has done
// for an operation that others wait in; and letters of groups.
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <string>
#include <vector>

#include "tersum/error.hpp"
#include "transport/base/transport.hpp"

namespace tersum::runtime {

inline constexpr std::size_t kLargestNotice = 16 * 1024, kLargestAnswer = 1024,
                             kLargestLetter = 64 * 1024 * 1024;
inline constexpr std::chrono::milliseconds kLongestWait = std::chrono::hours(24 * 365);

/// On its way out. Belongs to itself until it is there.
struct Notice final : transport::Request {
  explicit Notice(std::string content) : text(std::move(content)) {}
  void on_complete(const Status&, std::size_t) override { delete this; }

  const std::string text;
};

inline void send_notice(transport::Transport& transport, int peer, const transport::Key& key,
                        std::uint64_t hop, const std::array<std::uint64_t, 4>& note,
                        std::string text) {
  auto* const notice = new Notice(std::move(text));  // deletes itself
  transport::Envelope envelope{key, note};
  envelope.key.hop = hop;
  transport.post_send(peer, envelope,
                      {notice->text.data(), notice->text.size(), MemoryType::Host, nullptr},
                      *notice);
}

/// A failure: message and origin as text; in the note its code, its rank, whether that one has left
/// the job, and whether it is a refusal, which only the sender of a message gets.
inline std::string notice_text(const Status& status) {
  return status.message().substr(0, kLargestNotice / 2) + '\0' +
         status.origin().substr(0, kLargestNotice / 4);
}
inline std::array<std::uint64_t, 4> notice_note(const Status& status, bool has_left,
                                                bool is_refusal = false) {
  return {static_cast<std::uint64_t>(status.code()),
          static_cast<std::uint64_t>(static_cast<std::int64_t>(status.rank())), has_left,
          is_refusal};
}

/// On its way in.
struct NoticeReader final : transport::Request {
  NoticeReader(int sender, const transport::Envelope& head, std::size_t bytes)
      : peer(sender), envelope(head), text(bytes, '\0') {}
  void on_complete(const Status& outcome, std::size_t) override {
    complete = true;
    good = outcome.is_ok();
  }
  /// The sender's status. Codes that do not exist become Protocol: the bytes are not trusted.
  Status status() const {
    const auto zero = std::min(text.find('\0'), text.size());
    const std::string origin = zero < text.size() ? text.substr(zero + 1) : std::string();
    const auto code = envelope.note[0];
    const bool known = code > 0 && code <= static_cast<std::uint64_t>(Code::Internal);
    return Status(known ? static_cast<Code>(code) : Code::Protocol, text.substr(0, zero), origin,
                  static_cast<int>(static_cast<std::int64_t>(envelope.note[1])));
  }
  bool names_leaver() const { return envelope.note[2] != 0; }
  bool is_refusal() const { return envelope.note[3] != 0; }

  /// An answer, fit to be printed.
  std::string line() const {
    std::string clean = text;
    std::ranges::replace_if(
        clean, [](unsigned char c) { return c < ' ' || c == 127; }, '?');
    return clean;
  }

  const int peer;
  const transport::Envelope envelope;
  std::string text;
  bool posted = false, complete = false, good = false;
};

}  // namespace tersum::runtime
