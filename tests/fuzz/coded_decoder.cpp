// The payloads of a compressed all-gather or message, one after the other; and the changes that a
// DeltaGather sends.
#include "fuzz/decoders.hpp"
#include "src/collectives/compressed.hpp"
#include "src/delta/coder.hpp"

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

Decoder changes_decoder() {
  constexpr std::size_t kLength = 1001;
  Bytes now(kLength), before(kLength), example(kLength), room(delta::Coder::room_for(kLength));
  for (std::size_t i = 0; i < kLength; i += 25) now[i] = static_cast<std::byte>(i);
  example.resize(delta::Coder(room).encode(now, before.data(), example.data()));
  const auto feed = [](std::span<const std::byte> given) {
    Bytes copy(kLength), piece(kLength), scratch(delta::Coder::room_for(kLength));
    accepts([&] { delta::Coder(scratch).decode(given, copy.data(), piece); });
  };
  return {"changes of weights", feed, {example}};
}

}  // namespace tersum::test
