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
constexpr unsigned kLongest = kWords[kMostLevels].length;

struct Meaning {
  std::int8_t code = -kMostLevels - 1;  // no word begins so
  std::uint8_t length = 0;
};

// By the next kLongest bits.
const std::vector<Meaning>& meanings() {
  static const std::vector<Meaning> all = [] {
    std::vector<Meaning> table(1u << kLongest);
    for (int code = -kMostLevels; code <= kMostLevels; ++code) {
      const Word word = kWords[static_cast<std::uint8_t>(code)];
      for (std::size_t bits = word.bits; bits < table.size(); bits += 1u << word.length)
        table[bits] = {static_cast<std::int8_t>(code), static_cast<std::uint8_t>(word.length)};
    }
    return table;
  }();
  return all;
}

class EliasCode final : public BodyCode {
 public:
  EliasCode(const BlockLayout& layout, int levels) : layout_(layout), levels_(levels) {}

  std::size_t pack(std::span<const std::byte> body, std::size_t count,
                   std::span<std::byte> out) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (out.size() < scales) return out.size() + 1;
    std::copy_n(body.data(), scales, out.data());
    BitWriter writer(out.subspan(scales));
    std::array<std::int8_t, kChunk> codes;
    for (std::size_t first = 0; first < count; first += kChunk) {
      const std::size_t size = std::min(kChunk, count - first);
      kernels::unpack_codes(body.data() + scales + layout_.code_bytes(first),
                            static_cast<int>(layout_.bits), codes.data(), size);
      const auto word_of = [&](std::size_t i) {
        return kWords[static_cast<std::uint8_t>(codes[i])];
      };
      std::size_t i = 0;
      for (; i + 4 <= size; i += 4) {  // most words are short
        const Word a = word_of(i).then(word_of(i + 1)), b = word_of(i + 2).then(word_of(i + 3));
        if (a.length + b.length <= 32) {
          writer.put(a.then(b).bits, a.length + b.length);
        } else {
          writer.put(a.bits, a.length);
          writer.put(b.bits, b.length);
        }
      }
      for (; i < size; ++i) writer.put(word_of(i).bits, word_of(i).length);
    }
    return scales + writer.finish();
  }

  bool unpack(std::span<const std::byte> in, std::size_t count,
              std::span<std::byte> body) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (in.size() < scales || body.size() != layout_.body_bytes(count)) return false;
    std::copy_n(in.data(), scales, body.data());
    const Meaning* const table = meanings().data();
    BitReader reader(in.subspan(scales));
    std::array<std::int8_t, kChunk> codes;
    for (std::size_t first = 0; first < count; first += kChunk) {
      const std::size_t size = std::min(kChunk, count - first);
      for (std::size_t i = 0; i < size; ++i) {
        const Meaning meaning = table[reader.peek(kLongest)];
        if (meaning.code < -levels_ || meaning.code > levels_) return false;
        reader.get(meaning.length);
        codes[i] = meaning.code;
      }
      kernels::pack_codes(codes.data(), static_cast<int>(layout_.bits),
                          body.data() + scales + layout_.code_bytes(first), size);
    }
    return reader.at_end();
  }

 private:
  BlockLayout layout_;
  int levels_;
};

}  // namespace

std::shared_ptr<const BodyCode> elias_code(const BlockLayout& layout, int levels) {
  return std::make_shared<EliasCode>(layout, levels);
}

}  // namespace tersum::compressors
