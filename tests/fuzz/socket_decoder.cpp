#include <array>
#include <chrono>

#include "fuzz/decoders.hpp"
#include "transport/liar.hpp"

namespace tersum::test {
namespace {

using namespace transport;
using Kind = FrameHeader::Kind;

struct Silent final : Request {
  void on_complete(const Status&, std::size_t) override {}
};
struct Deaf final : Listener {
  Verdict on_arrival(int, const Envelope& envelope, std::size_t) override {
    return envelope.key.operation == 0 ? Verdict::Drop : Verdict::Keep;
  }
  void on_peer_failure(int, const Status&) override {}
};

constexpr std::size_t kLarge = 3 * kLargestSmall;  // is offered, and comes in pieces

/// What a peer says that knows the secret: kind, number, operation, bytes in units of 16, and how many
/// bytes follow the header; or 255, and what is no header at all.
void say(testing::Liar& liar, Input& input) {
  static const std::array<std::byte, kLarge> nothing{};
  const std::size_t kind = input.byte();
  if (kind == 255) {
    const auto junk = input.take(input.byte());
    return liar.say(junk.data(), junk.size());
  }
  FrameHeader header;
  header.kind = static_cast<Kind>(kind);
  header.number = input.byte();
  header.envelope.key.operation = input.byte();
  header.bytes = 16 * input.word();
  liar.say(&header, sizeof(header));
  liar.say(nothing.data(), std::min(16 * input.word(), nothing.size()));
}

/// Rank 0 has posted receives and sends of both sizes.
void listen(std::span<const std::byte> bytes) {
  std::array<Silent, 4> requests;
  std::array<std::byte, 2 * kLarge> buffer{};
  Deaf listener;
  testing::Liar liar;
  const auto rank_0 = make_socket_transport({.secret = testing::kSecret});
  const auto progress = [&] {
    while (rank_0->progress()) {
    }
  };
  rank_0->connect(0, {rank_0->address(), liar.address()}, listener);
  liar.enter(*rank_0, progress);
  for (std::size_t i = 0; i < 2; ++i) {
    const std::size_t size = i == 0 ? 100 : kLarge;
    Envelope envelope;
    envelope.key.operation = 1 + i;
    rank_0->post_receive(1, envelope.key, {buffer.data(), size}, requests[i]);
    rank_0->post_send(1, envelope, {buffer.data() + kLarge, size}, requests[2 + i]);
  }
  try {
    for (Input input(bytes); !input.at_end(); progress()) say(liar, input);
  } catch (const Error& error) {  // rank 0 has hung up
    if (error.code() != Code::System) throw;
  }
  rank_0->close(std::chrono::milliseconds(0));
}

}  // namespace

Decoder socket_decoder() {
  const auto kind = [](Kind of) { return static_cast<unsigned>(of); };
  return {"socket frames",
          listen,
          {bytes({kind(Kind::Message), 0, 1, 4, 0, 4, 0, kind(Kind::Goodbye), 0, 0, 0, 0, 0, 0}),
           bytes({kind(Kind::Offer), 0, 2, 0, 40, 0, 0, kind(Kind::Piece), 0, 0, 0, 40, 0, 40}),
           bytes({kind(Kind::Offer), 0, 2, 0, 40, 0, 0, kind(Kind::Withdraw), 0, 0, 0, 0, 0, 0}),
           bytes({kind(Kind::Offer), 0, 2, 0, 40, 0, 0, kind(Kind::LentPiece), 0, 0, 0, 40, 0, 40,
                  kind(Kind::Seal),  0, 0, 0, 0,  0, 0}),
           bytes({kind(Kind::Ask), 1, 0, 0, 0, 0, 0, kind(Kind::Release), 1, 0, 0, 0, 0, 0})}};
}

}  // namespace tersum::test
