// How fast the changes of weights are found and encoded, and decoded and applied, with their hashes.
#include <array>
#include <bit>
#include <memory>
#include <span>

#include "components/component.hpp"
#include "src/delta/coder.hpp"

namespace tersum::bench {
namespace {

using delta::kPieceBytes;

/// Weights of 0.02 in bf16, in two versions that follow each other in turn. Small ones change most.
class Changes {
 public:
  explicit Changes(float step) {
    const std::vector<float>& numbers = gradient();
    for (std::size_t version = 0; version < 2; ++version) {
      for (std::size_t i = 0; i < kGradientBytes / 2; ++i) {
        const float moved = version == 0 ? 0 : step * numbers[(7 * i + 1) % numbers.size()];
        const auto bits = std::bit_cast<std::uint32_t>(0.02f * numbers[i % numbers.size()] + moved);
        versions_[version].push_back(static_cast<std::byte>(bits >> 16));
        versions_[version].push_back(static_cast<std::byte>(bits >> 24));
      }
    }
    copy_ = versions_[1];
    encode();
    encode();
  }

  void encode() {
    for (std::size_t at = 0, i = 0; at < kGradientBytes; at += kPieceBytes, ++i)
      lengths_[turn_][i] = coder_.encode(std::span(versions_[turn_]).subspan(at, kPieceBytes),
                                         &copy_[at], &codes_[turn_][at]);
    turn_ ^= 1;
  }
  void decode() {
    for (std::size_t at = 0, i = 0; at < kGradientBytes; at += kPieceBytes, ++i)
      coder_.decode(std::span(codes_[turn_]).subspan(at, lengths_[turn_][i]), &copy_[at],
                    std::span(output_).subspan(at, kPieceBytes));
    turn_ ^= 1;
  }

 private:
  using Memory = std::vector<std::byte>;

  std::array<Memory, 2> versions_, codes_{Memory(kGradientBytes), Memory(kGradientBytes)};
  std::array<std::array<std::size_t, kGradientBytes / kPieceBytes>, 2> lengths_{};
  Memory copy_, output_ = Memory(kGradientBytes);
  Memory room_ = Memory(delta::Coder::room_for(kPieceBytes));
  delta::Coder coder_{room_};
  std::size_t turn_ = 0;
};

}  // namespace

void add_changes() {
  for (const auto& [name, step] :
       {std::pair("frozen", 0.0f), {"one_in_20", 1.5e-6f}, {"one_in_4", 1.3e-5f}}) {
    add(std::string("changes/encode/") + name, [size = step] {
      return [changes = std::make_shared<Changes>(size)] { changes->encode(); };
    });
    add(std::string("changes/decode/") + name, [size = step] {
      return [changes = std::make_shared<Changes>(size)] { changes->decode(); };
    });
  }
}

}  // namespace tersum::bench
