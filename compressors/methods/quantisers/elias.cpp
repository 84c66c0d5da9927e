#include "compressors/methods/quantisers/elias.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <vector>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/bit_stream.hpp"

namespace tersum::compressors {
namespace {

constexpr int kMostLevels = 127;

struct Word {
  std::uint32_t bits = 0;  // first bit lowest
  unsigned length = 0;

  Word then(Word next) const { return {bits | next.bits << length, length + next.length}; }
};

// Groups of binary digits, each with its highest digit first, a 1; each group says how long the
// next one is. A 0 ends the word.
constexpr Word omega(unsigned number) {
  Word word{0, 1};
  while (number > 1) {
    const unsigned digits = static_cast<unsigned>(std::bit_width(number));
    std::uint32_t group = 0;
    for (unsigned i = 0; i < digits; ++i) group |= (number >> i & 1u) << (digits - 1 - i);
    word.bits = word.bits << digits | group;
    word.length += digits;
    number = digits - 1;
  }
  return word;
}

// With the sign, by the byte of a code.
constexpr auto kWords = [] {
  std::array<Word, 256> words{};
  for (int code = -kMostLevels; code <= kMostLevels; ++code) {
    Word word = omega(static_cast<unsigned>(code < 0 ? -code : code) + 1);
    if (code != 0) word.bits |= (code < 0 ? 1u : 0u) << word.length++;
    words[static_cast<std::uint8_t>(code)] = word;
  }
  return words;
}();
// So many words fit into what is left of 8 bytes, wherever in the first one they begin.
constexpr std::size_t kWordsAtOnce = 57 / kWords[kMostLevels].length;

struct Meaning {
  std::int8_t code = 0;
  std::uint8_t length = 0;  // 0: no word begins so
};

// By as many of the next bits as the longest word has: a short table stays in the cache.
std::vector<Meaning> meanings(int levels) {
  std::vector<Meaning> table(1u << kWords[static_cast<std::uint8_t>(levels)].length);
  for (int code = -levels; code <= levels; ++code) {
    const Word word = kWords[static_cast<std::uint8_t>(code)];
    for (std::size_t bits = word.bits; bits < table.size(); bits += 1u << word.length)
      table[bits] = {static_cast<std::int8_t>(code), static_cast<std::uint8_t>(word.length)};
  }
  return table;
}

class EliasCode final : public BodyCode {
 public:
  EliasCode(const BlockLayout& layout, int levels)
      : layout_(layout), meanings_(meanings(levels)), pairs_(std::size_t{1} << 2 * layout.bits) {
    for (std::size_t pair = 0; pair < pairs_.size(); ++pair)
      pairs_[pair] = word_of(pair).then(word_of(pair >> layout_.bits));
  }

  std::size_t pack(std::span<const std::byte> body, std::size_t count,
                   std::span<std::byte> out) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (out.size() < scales) return out.size() + 1;
    std::copy_n(body.data(), scales, out.data());
    BitWriter writer(out.subspan(scales));
    const auto codes = body.subspan(scales);
    const std::size_t bits = layout_.bits, mask = pairs_.size() - 1;
    const Word* const pairs = pairs_.data();
    std::size_t i = 0;
    for (; i + 4 <= count; i += 4) {  // most words are short
      const std::uint64_t four = word_at(codes, i * bits / 8) >> i * bits % 8;
      const Word a = pairs[four & mask], b = pairs[four >> 2 * bits & mask];
      if (a.length + b.length <= 32) {
        writer.put(a.then(b).bits, a.length + b.length);
      } else {
        writer.put(a.bits, a.length);
        writer.put(b.bits, b.length);
      }
    }
    for (; i < count; ++i) {
      const Word word = word_of(word_at(codes, i * bits / 8) >> i * bits % 8);
      writer.put(word.bits, word.length);
    }
    return scales + writer.finish();
  }

  bool unpack(std::span<const std::byte> in, std::size_t count,
              std::span<std::byte> body) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (in.size() < scales || body.size() != layout_.body_bytes(count)) return false;
    std::copy_n(in.data(), scales, body.data());
    const Meaning* const table = meanings_.data();
    const std::size_t mask = meanings_.size() - 1;
    BitReader reader(in.subspan(scales));
    std::array<std::int8_t, kChunk> codes;
    for (std::size_t first = 0; first < count; first += kChunk) {
      const std::size_t size = std::min(kChunk, count - first);
      for (std::size_t i = 0; i < size;) {
        std::uint64_t ahead = reader.ahead();
        for (const std::size_t end = std::min(size, i + kWordsAtOnce); i < end; ++i) {
          const Meaning meaning = table[ahead & mask];
          if (meaning.length == 0) return false;
          ahead >>= meaning.length;
          reader.skip(meaning.length);
          codes[i] = meaning.code;
        }
      }
      kernels::pack_codes(codes.data(), static_cast<int>(layout_.bits),
                          body.data() + scales + layout_.code_bytes(first), size);
    }
    return reader.at_end();
  }

 private:
  /// Of the code in the lowest bits.
  Word word_of(std::uint64_t packed) const noexcept {
    const auto highest = static_cast<std::int64_t>(packed << (64 - layout_.bits));
    return kWords[static_cast<std::uint8_t>(highest >> (64 - layout_.bits))];
  }

  BlockLayout layout_;
  std::vector<Meaning> meanings_;
  std::vector<Word> pairs_;  // by two packed codes
};

}  // namespace

std::shared_ptr<const BodyCode> elias_code(const BlockLayout& layout, int levels) {
  return std::make_shared<EliasCode>(layout, levels);
}

}  // namespace tersum::compressors
