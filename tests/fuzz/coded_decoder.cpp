// The payloads of a compressed all-gather or message, one after the other.
#include "fuzz/decoders.hpp"
#include "src/collectives/compressed.hpp"

namespace tersum::test {

Decoder coded_decoder() {
  constexpr std::size_t kElements = 150;
  auto coding = runtime::Coding::of("qint:bits=4,block=64", DType::Float32);
  coding.limit_piece(64);
  Bytes example(coding.room(kElements));
  coding.encode(gaussian(kElements, 1).data(), kElements, kFuzzContext, example);
  const auto feed = [coding](std::span<const std::byte> given) {
    const Bytes aligned(given.begin(), given.end());
    Floats output(kElements);
    accepts([&] { coding.decode(aligned, kFuzzContext, output.data(), kElements); });
  };
  return {"compressed message", feed, {example}};
}

}  // namespace tersum::test
