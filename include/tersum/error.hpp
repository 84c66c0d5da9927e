// Error codes, Status and Error: how Tersum says that something went wrong.
#pragma once

#include <cstddef>
#include <iterator>
#include <memory>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>

namespace tersum {

/// What kind of thing went wrong. Values are part of the C ABI and never change.
enum class Code : int {
  Ok = 0,
  /// A value that the caller gave is wrong. The message names it and the remedy.
  InvalidArgument = 1,
  /// The call is not allowed now: after abort(), before submit(), and so on.
  InvalidState = 2,
  /// The call is right, but this build or this method cannot do it.
  Unsupported = 3,
  OutOfMemory = 4,
  /// A deadline passed. The message names the operation, its stage and who is missing.
  Timeout = 5,
  /// A rank died, hung or left. Status::rank() names it.
  PeerLost = 6,
  /// Ranks disagree about a call, a plan or a setting. The message has both views.
  Mismatch = 7,
  /// Bytes from the network that cannot be right.
  Protocol = 8,
  /// Ended on request, or because its communicator is gone.
  Aborted = 9,
  /// The operating system or a library refused. The message has its own code.
  System = 10,
  /// A fault of Tersum.
  Internal = 11,
};

/// Name of a code, for messages: "PeerLost".
constexpr std::string_view to_string(Code code) noexcept {
  constexpr std::string_view kNames[] = {
      "Ok",       "InvalidArgument", "InvalidState", "Unsupported", "OutOfMemory", "Timeout",
      "PeerLost", "Mismatch",        "Protocol",     "Aborted",     "System",      "Internal"};
  const auto index = static_cast<std::size_t>(code);
  return index < std::size(kNames) ? kNames[index] : "Unknown";
}

/// How an operation ended: code, message, where it was noticed, and the rank at fault if one is
/// known. A value; threads may copy it.
class [[nodiscard]] Status {
 public:
  Status() = default;
  Status(Code code, std::string message, std::string origin = {}, int rank = -1)
      : code_(code), rank_(rank), words_(new Words{std::move(message), std::move(origin)}) {}

  static Status ok() { return {}; }

  bool is_ok() const noexcept { return code_ == Code::Ok; }
  Code code() const noexcept { return code_; }
  /// What happened, and what can be done about it.
  const std::string& message() const noexcept { return words().message; }
  /// Where it was noticed: "rank 0, all_reduce #12, Exchanging". May be empty.
  const std::string& origin() const noexcept { return words().origin; }
  /// World rank of the process at fault, or -1 when no single one is known.
  int rank() const noexcept { return rank_; }

  /// A copy with this origin; a status that has one keeps it.
  Status at(std::string origin) const {
    return words().origin.empty() ? Status(code_, message(), std::move(origin), rank_) : *this;
  }

  /// "PeerLost: rank 2 died (rank 0, all_reduce #12, Exchanging)".
  std::string to_string() const {
    std::string text(tersum::to_string(code_));
    if (!message().empty()) text += ": " + message();
    if (!origin().empty()) text += " (" + origin() + ")";
    return text;
  }

 private:
  struct Words {
    std::string message, origin;
  };
  const Words& words() const noexcept { return words_ ? *words_ : no_words(); }
  [[gnu::visibility("hidden")]] static const Words& no_words() noexcept {
    static const Words* const none = new Words;  // still there while the process exits
    return *none;
  }

  Code code_ = Code::Ok;
  int rank_ = -1;
  std::shared_ptr<const Words> words_;  // so a copy is cheap, and cannot throw
};

/// The only exception that Tersum throws. It is thrown in the thread that made the call.
class Error : public std::runtime_error {
 public:
  explicit Error(Status status)
      : std::runtime_error(status.to_string()), status_(std::move(status)) {}
  Error(Code code, std::string message) : Error(Status(code, std::move(message))) {}

  const Status& status() const noexcept { return status_; }
  Code code() const noexcept { return status_.code(); }

 private:
  Status status_;
};

}  // namespace tersum
