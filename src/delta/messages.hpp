// How the messages of a call of a DeltaGather are numbered and posted. gather.hpp lists them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "src/collectives/collectives.hpp"
#include "src/delta/site.hpp"

namespace tersum::delta {

enum class Hop : std::uint8_t { Piece, Answer, Again, Offer, Read, End, Count };

/// Posts the messages of one call. Ranks are those of its group.
class Messages {
 public:
  explicit Messages(const Context& context) : op_(context.op), key_(context.call.key) {}

  /// Returns the number of the message of this kind about a piece of the part of `owner`.
  std::uint64_t hop(Hop kind, int owner, std::size_t piece) const {
    const auto place =
        piece * static_cast<std::size_t>(op_.size()) + static_cast<std::size_t>(owner);
    return static_cast<std::uint64_t>(Hop::Count) * place + static_cast<std::uint64_t>(kind);
  }
  runtime::Transfer send(int to, std::uint64_t number, std::span<const std::byte> bytes) const {
    return op_.send(to, number, runtime::read_view(bytes.data(), 0, bytes.size()));
  }
  runtime::Transfer receive(int from, std::uint64_t number, std::span<std::byte> room) const {
    return op_.receive(from, number, runtime::write_view(room.data(), 0, room.size()));
  }

  /// Throws Error Protocol for a message of `sender`.
  [[noreturn]] void refuse(int sender, const std::string& what) const {
    const int rank = op_.world(sender);
    const std::string whose = "'" + key_ + "' of rank " + std::to_string(rank);
    throw Error(Status(Code::Protocol, whose + ": " + what, {}, rank));
  }

 private:
  runtime::Operation& op_;
  const std::string& key_;
};

}  // namespace tersum::delta
