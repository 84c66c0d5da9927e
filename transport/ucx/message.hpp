// What the UCX transport puts in front of a message, and how it holds messages that nobody takes
// yet.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "transport/base/matcher.hpp"
#include "transport/ucx/peer_memory.hpp"

namespace tersum::transport {

/// Number of our active message in UCX.
inline constexpr unsigned kMessageId = 1;

/// Header of each active message, in the byte order of the hosts (which UCX requires to be equal).
///
/// | offset | bytes | field                                              |
/// |--------|-------|----------------------------------------------------|
/// | 0      | 2     | magic 0x7453                                       |
/// | 2      | 1     | version of this layout                             |
/// | 3      | 1     | kind                                               |
/// | 4      | 4     | rank of the sender                                 |
/// | 8      | 8     | position among all messages from it to this rank   |
/// | 16     | 56    | envelope                                           |
struct WireHeader {
  static constexpr std::uint16_t kMagic = 0x7453;
  static constexpr std::uint8_t kVersion = 4;
  enum class Kind : std::uint8_t {
    Data = 0,
    Goodbye = 1,  ///< the sender closes in good order; nothing comes after it
    Hangup = 2,   ///< the sender has given the receiver up: no more messages. Outside the sequence
    Reader = 3,   ///< the sender can read the receiver's memory: large messages may be offered
    Offer = 4,    ///< as Data, but the bytes are an Offer of the message's
    Taken = 5,    ///< the offer whose number is the key's operation has ended
  };

  std::uint16_t magic = kMagic;
  std::uint8_t version = kVersion;
  Kind kind = Kind::Data;
  std::uint32_t source = 0;
  std::uint64_t sequence = 0;
  Envelope envelope;
};
static_assert(sizeof(WireHeader) == 72);

/// Where the bytes of a message are until a receive takes them.
struct Payload {
  enum class Source {
    Transient,   ///< UCX's memory, valid inside its callback only (or there are no bytes)
    Retained,    ///< UCX's memory, to be released
    Rendezvous,  ///< at the sender; `data` is UCX's descriptor, to be received from or released
    Copied,      ///< our own copy
    Offered,     ///< in the sender's memory, to be read there
  };
  Source source = Source::Transient;
  void* data = nullptr;
  std::size_t bytes = 0;
  Offer offer{};

  /// True if UCX waits to be told that the bytes are not needed any more.
  bool is_lent() const noexcept {
    return source == Source::Retained || source == Source::Rendezvous;
  }
};

/// A message that waits: for its turn in its peer's sequence, or for a receive.
struct UcxArrival : Arrival {
  WireHeader::Kind message = WireHeader::Kind::Data;
  Payload payload;
  std::vector<std::byte> copy;
};

}  // namespace tersum::transport
