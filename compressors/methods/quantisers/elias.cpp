#include "compressors/methods/quantisers/elias.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>
#include <vector>

#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/words.hpp"
#include "compressors/wire/bit_stream.hpp"

namespace tersum::compressors {
namespace {

constexpr int kMostLevels = 127;

using kernels::Word;

// Groups of binary digits, each with its highest digit first, a 1; each group says how long the
// next one is. A 0 ends the word.
constexpr Word omega(unsigned number) {
  Word word{0, 1};
  while (number > 1) {
    const unsigned digits = static_cast<unsigned>(std::bit_width(number));
    std::uint32_t group = 0;
    for (unsigned i = 0; i < digits; ++i) group |= (number >> i & 1u) << (digits - 1 - i);
    word = {static_cast<std::uint16_t>(unsigned{word.bits} << digits | group),
            static_cast<std::uint16_t>(word.length + digits)};
    number = digits - 1;
  }
  return word;
}

// With the sign, by the byte of a code.
constexpr auto kWords = [] {
  kernels::Words words{};
  for (int code = -kMostLevels; code <= kMostLevels; ++code) {
    Word word = omega(static_cast<unsigned>(code < 0 ? -code : code) + 1);
    if (code != 0) word.bits |= static_cast<std::uint16_t>((code < 0) << word.length++);
    words[static_cast<std::uint8_t>(code)] = word;
  }
  return words;
}();
static_assert(kWords[kMostLevels].length <= kernels::kLongestWord);
// So many of the longest words fit into what is left of 8 bytes, wherever in the first one they begin.
constexpr std::size_t kLooksAtOnce = 57 / kWords[kMostLevels].length;

/// The whole words that some bits begin with.
struct Meaning {
  static constexpr std::size_t kMost = 6;
  std::int8_t codes[kMost] = {};
  std::uint8_t count = 0;  // 0: no word begins so
  std::uint8_t length = 0;
};

// By the next bits, which hold any word. 11 are a few words, and their table stays in the cache.
std::vector<Meaning> meanings(int levels) {
  const unsigned width = std::max<unsigned>(11, kWords[static_cast<std::uint8_t>(levels)].length);
  std::vector<Meaning> first(std::size_t{1} << width), table(first.size());
  for (int code = -levels; code <= levels; ++code) {
    const Word word = kWords[static_cast<std::uint8_t>(code)];
    for (std::size_t bits = word.bits; bits < first.size(); bits += 1u << word.length)
      first[bits] = {{static_cast<std::int8_t>(code)}, 1, static_cast<std::uint8_t>(word.length)};
  }
  for (std::size_t bits = 0; bits < table.size(); ++bits)
    for (Meaning& all = table[bits]; all.count < Meaning::kMost;) {
      const Meaning& next = first[bits >> all.length];
      if (next.count == 0 || all.length + next.length > width) break;
      all.codes[all.count++] = next.codes[0];
      all.length += next.length;
    }
  return table;
}

class EliasCode final : public BodyCode {
 public:
  EliasCode(const BlockLayout& layout, int levels) : layout_(layout), meanings_(meanings(levels)) {}

  std::size_t pack(std::span<const std::byte> body, std::size_t count,
                   std::span<std::byte> out) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (out.size() < scales) return out.size() + 1;
    std::copy_n(body.data(), scales, out.data());
    alignas(64) std::array<std::int8_t, kChunk> codes;
    std::array<std::byte, kChunk * kernels::kLongestWord / 8 + 9> staged;
    std::size_t position = 8 * scales;
    for (std::size_t first = 0; first < count; first += kChunk) {
      const std::size_t size = std::min(kChunk, count - first), byte = position / 8;
      kernels::unpack_codes(&body[scales + layout_.code_bytes(first)], bits(), codes.data(), size);
      if (position % 8 != 0) staged[0] = out[byte];
      const std::size_t end =
          kernels::write_words(kWords, codes.data(), size, staged.data(), position % 8);
      if (byte + (end + 7) / 8 > out.size()) return out.size() + 1;
      std::copy_n(staged.data(), (end + 7) / 8, &out[byte]);
      position = 8 * byte + end;
    }
    return (position + 7) / 8;
  }

  bool unpack(std::span<const std::byte> in, std::size_t count,
              std::span<std::byte> body) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (in.size() < scales || body.size() != layout_.body_bytes(count)) return false;
    std::copy_n(in.data(), scales, body.data());
    const Meaning* const table = meanings_.data();
    const std::size_t mask = meanings_.size() - 1;
    BitReader reader(in.subspan(scales));
    alignas(64) std::array<std::int8_t, kChunk> codes;
    for (std::size_t first = 0; first < count; first += kChunk) {
      const std::size_t size = std::min(kChunk, count - first);
      std::size_t i = 0;
      while (i + kLooksAtOnce * sizeof(Meaning) <= size) {
        std::uint64_t ahead = reader.ahead();
        for (std::size_t look = 0; look < kLooksAtOnce; ++look) {
          const Meaning& meaning = table[ahead & mask];
          const unsigned found = meaning.count, length = meaning.length;
          if (found == 0) return false;
          std::memcpy(&codes[i], &meaning, sizeof meaning);  // quicker than its codes alone
          i += found;
          ahead >>= length;
          reader.skip(length);
        }
      }
      for (; i < size; ++i) {
        const Meaning& meaning = table[reader.ahead() & mask];
        if (meaning.count == 0) return false;
        codes[i] = meaning.codes[0];
        reader.skip(kWords[static_cast<std::uint8_t>(codes[i])].length);
      }
      kernels::pack_codes(codes.data(), bits(), &body[scales + layout_.code_bytes(first)], size);
    }
    return reader.at_end();
  }

 private:
  int bits() const noexcept { return static_cast<int>(layout_.bits); }

  BlockLayout layout_;
  std::vector<Meaning> meanings_;
};

}  // namespace

std::shared_ptr<const BodyCode> elias_code(const BlockLayout& layout, int levels) {
  return std::make_shared<EliasCode>(layout, levels);
}

}  // namespace tersum::compressors
