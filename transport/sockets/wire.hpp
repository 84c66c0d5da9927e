// What the socket transport puts on the wire, in the byte order of the hosts (all are little
// endian).
//
// A rank has one connection to each peer that it has to do with, and only it speaks there once the
// connection is open. It opens that connection itself if it can (path.hpp). Before that both sides
// prove that they know the job's secret:
//
//   the rank that accepts:   Challenge
//   the rank that connects:  Hello       proves itself
//   the rank that accepts:   Welcome     proves itself
//
// A relay challenges both ranks in the same way. Their Hellos carry the same relay_token() as their
// nonce, and the Welcome says that they are joined. Then the one that will listen plays the rank that
// accepts.
//
// Then come frames: a FrameHeader, and bytes after some kinds. If the job asks for it, they are
// encrypted (encryption.hpp).
//
// Fast connections lend large messages: the kernel reads them in the sender's memory, at any time.
// So the sender holds such a message until its receiver says Release. If it has to let go before, it
// first breaks its Seal. That is a frame in its memory, which is lent behind each of these messages.
// A receiver that finds the seal whole knows that the bytes before it were still held.
//
// Between hosts a rank may have more connections to a peer, its flows. They are opened in the same
// way, and carry the bytes of all but the smallest messages: a PieceHeader, a piece, and behind a
// lent piece the 8 bytes of a seal's number. All frames stay on the main connection, so messages
// keep their order.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>
#include <type_traits>

#include "transport/base/hmac.hpp"
#include "transport/base/transport.hpp"

namespace tersum::transport {

/// How others reach a rank.
struct SocketAddress {
  static constexpr std::uint32_t kMagic = 0x434f5354;  // "TSOC"
  static constexpr std::uint16_t kVersion = 4;

  std::uint32_t magic = kMagic;
  std::uint16_t version = kVersion;
  std::uint16_t port = 0;
  std::uint32_t is_v6 = 0;
  std::uint32_t reserved = 0;
  std::array<std::uint8_t, 16> ip{};  ///< IPv4: the first four
  control::Nonce identity{};          ///< of this very transport: ports are used again
};
static_assert(sizeof(SocketAddress) == 64);

struct Challenge {
  static constexpr std::uint32_t kMagic = 0x43435354;  // "TSCC"
  enum class State : std::uint32_t {
    Ready = 0,
    NoDescriptors = 1,  ///< the process cannot take one more connection
  };
  std::uint32_t magic = kMagic;
  State state = State::Ready;
  control::Nonce nonce{};
};
static_assert(sizeof(Challenge) == 40);

struct Hello {
  static constexpr std::uint32_t kMagic = 0x48435354;  // "TSCH"
  /// Of who connects in order to listen.
  static constexpr std::uint32_t kListenerMagic = 0x4c435354;  // "TSCL"
  std::uint32_t magic = kMagic;
  std::uint16_t rank = 0;
  std::uint16_t connection = 0;  ///< 0 is the main one, and the flows follow
  control::Nonce nonce{};
  control::Digest proof{};  ///< see prove()
};
static_assert(sizeof(Hello) == 72);

struct Welcome {
  enum class Verdict : std::uint32_t {
    Open = 0,
    GivenUp = 1,  ///< the other side has given this rank up
  };
  Verdict verdict = Verdict::Open;
  std::uint32_t reserved = 0;
  control::Digest proof{};
};
static_assert(sizeof(Welcome) == 40);

/// What a side shows to prove that it knows the key of the job, where it is asked for: HMAC over
/// what it says (the label), both nonces, and who connects to whom.
control::Digest prove(control::ByteView key, std::string_view label, const Challenge& challenge,
                      const Hello& hello, const SocketAddress& from, const SocketAddress& to);
inline constexpr std::string_view kHelloLabel = "tersum socket hello";
inline constexpr std::string_view kListenerLabel = "tersum socket listener";
inline constexpr std::string_view kOpenLabel = "tersum socket open";
inline constexpr std::string_view kGivenUpLabel = "tersum socket given up";
/// The same makes the key of an encrypted connection.
inline constexpr std::string_view kEncryptionLabel = "tersum socket encryption";

/// Names a connection at a relay.
inline control::Nonce relay_token(const SocketAddress& speaker, const SocketAddress& listener,
                                  std::uint16_t connection) {
  return control::hmac_sha256(speaker.identity, {listener.identity, control::view_of(connection)});
}
inline control::Digest prove_to_relay(control::ByteView key, const Challenge& challenge,
                                      const Hello& hello) {
  return control::hmac_sha256(key, {control::as_bytes("tersum relay"), challenge.nonce, hello.nonce,
                                    control::view_of(hello.magic)});
}

/// What stands before everything that is said on an open connection.
///
/// | offset | bytes | field                                                       |
/// |--------|-------|-------------------------------------------------------------|
/// | 0      | 2     | magic 0x5354                                                |
/// | 2      | 1     | version of this layout                                      |
/// | 3      | 1     | kind                                                        |
/// | 4      | 4     | 0                                                           |
/// | 8      | 8     | number of the message among all from its sender to its peer |
/// | 16     | 8     | bytes of the message, or of the piece                       |
/// | 24     | 56    | envelope                                                    |
struct FrameHeader {
  static constexpr std::uint16_t kMagic = 0x5354;
  static constexpr std::uint8_t kVersion = 2;
  enum class Kind : std::uint8_t {
    Message = 0,       ///< a small message; its bytes follow
    Offer = 1,         ///< a large one, which the receiver may ask for
    Withdraw = 2,      ///< the offer does not stand any more; no more pieces come
    Piece = 3,         ///< the next bytes of a message that was asked for follow
    Ask = 4,           ///< the receiver has a buffer for the message on offer
    Release = 5,       ///< the receiver does not want it, or needs no more of what was lent
    Goodbye = 6,       ///< the sender closes in good order; nothing comes after it
    LentPiece = 7,     ///< as Piece, of a message that is lent
    Seal = 8,          ///< follows the last of these; its number is 0 until it is broken
    Push = 9,          ///< a small message whose bytes come over flows, without being asked for
    Acknowledge = 10,  ///< its note holds PieceCounts, and its number the time in ns
  };

  std::uint16_t magic = kMagic;
  std::uint8_t version = kVersion;
  Kind kind = Kind::Message;
  std::uint32_t reserved = 0;
  std::uint64_t number = 0;
  std::uint64_t bytes = 0;
  Envelope envelope;
};
static_assert(sizeof(FrameHeader) == 80);
static_assert(std::is_trivially_copyable_v<FrameHeader>);

/// The most flows that lead to one peer.
inline constexpr std::size_t kMostFlows = 16;
/// How many more pieces have arrived on each flow.
using PieceCounts = std::array<std::uint16_t, kMostFlows>;

/// What stands before each piece on a flow.
struct PieceHeader {
  static constexpr std::uint16_t kMagic = 0x5054;
  enum class Kind : std::uint8_t {
    Asked = 0,   ///< of a message that was asked for
    Lent = 1,    ///< the same, and a seal follows it
    Pushed = 2,  ///< of a message that FrameHeader::Kind::Push announces, earlier or later
  };

  std::uint16_t magic = kMagic;
  Kind kind = Kind::Asked;
  std::uint8_t reserved = 0;
  std::uint32_t bytes = 0;
  std::uint64_t number = 0;  ///< of its message
  std::uint64_t offset = 0;
  std::uint64_t message_bytes = 0;
};
static_assert(sizeof(PieceHeader) == 32);

/// Where there are flows, small messages of more bytes are pushed over them.
inline constexpr std::size_t kLargestUnspread = 16 << 10;
/// Messages of at most so many bytes travel with their header; larger ones are offered first.
inline constexpr std::size_t kLargestSmall = 64 << 10;
/// Large messages travel in pieces, so that others get through between them.
inline constexpr std::size_t kPieceBytes = 256 << 10;
/// The same on the fastest connections.
inline constexpr std::size_t kLongPieceBytes = 1 << 20;
/// Messages of at least so many bytes may be lent. A copy of fewer costs less than the answer.
inline constexpr std::size_t kSmallestLent = 192 << 10;

}  // namespace tersum::transport
