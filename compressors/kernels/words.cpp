#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/words.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <algorithm>
#include <cstring>

#include "compressors/kernels/words.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

// So many bits fit into what is left of 8 bytes, wherever in the first one they begin.
constexpr std::uint64_t kMostBits = 56;

#if HWY_TARGET != HWY_SCALAR
// The words of the codes -7 ... 7 that have less than 8 bits, as tables of a vector.
class ShortWords {
 public:
  explicit ShortWords(const kernels::Words& words) {
    for (int i = 0; i < 16; ++i) {
      const kernels::Word word = words[static_cast<std::uint8_t>(i - 7)];
      const bool is_short = i < 15 && word.length < 8;
      bits_[i] = static_cast<std::uint8_t>(word.bits);
      lengths_[i] = static_cast<std::uint8_t>(is_short ? word.length : kMostBits + 1);
      powers_[i] = static_cast<std::uint8_t>(1u << word.length);
    }
  }

  // Of each eight codes one word: neighbours are joined, then pairs, then fours. Its length is above
  // kMostBits if one of them is not short.
  HWY_INLINE void join(const std::int8_t* codes, std::size_t count, std::uint64_t* words,
                       std::uint64_t* lengths) const {
    const hn::CappedTag<std::uint8_t, 64> d8;
    const hn::Repartition<std::uint16_t, decltype(d8)> d16;
    const hn::Repartition<std::uint32_t, decltype(d8)> d32;
    const hn::Repartition<std::uint64_t, decltype(d8)> d64;
    const auto all_bits = hn::LoadDup128(d8, bits_), all_lengths = hn::LoadDup128(d8, lengths_);
    const auto all_powers = hn::LoadDup128(d8, powers_);
    for (std::size_t i = 0; i < count; i += hn::Lanes(d8)) {
      const auto code = hn::LoadU(d8, reinterpret_cast<const std::uint8_t*>(codes) + i);
      const auto index = hn::Min(hn::Add(code, hn::Set(d8, 7)), hn::Set(d8, 15));
      const auto one = hn::TableLookupBytes(all_bits, index);
      const auto power = hn::TableLookupBytes(all_powers, index);
      const auto length = hn::TableLookupBytes(all_lengths, index);
      const auto two = hn::Or(low(d16, one), hn::Mul(high(d16, one), low(d16, power)));
      const auto of_two = hn::Add(low(d16, length), high(d16, length));
      const auto four = hn::Or(low(d32, two), hn::Shl(high(d32, two), shift(d32, of_two)));
      const auto of_four = hn::Add(low(d32, of_two), high(d32, of_two));
      hn::Store(hn::Or(low(d64, four), hn::Shl(high(d64, four), shift(d64, of_four))), d64,
                words + i / 8);
      hn::Store(hn::SumsOf8(length), d64, lengths + i / 8);
    }
  }

 private:
  // The halves of the lanes of D.
  template <class D, class V, class T = hn::TFromD<D>>
  static HWY_INLINE hn::Vec<D> low(D d, V both) {
    return hn::And(hn::BitCast(d, both), hn::Set(d, (T{1} << 4 * sizeof(T)) - 1));
  }
  template <class D, class V>
  static HWY_INLINE hn::Vec<D> high(D d, V both) {
    return hn::ShiftRight<4 * sizeof(hn::TFromD<D>)>(hn::BitCast(d, both));
  }
  // The low half, as a count that Shl() takes. That changes only the lengths of unused words.
  template <class D, class V>
  static HWY_INLINE hn::Vec<D> shift(D d, V both) {
    return hn::And(hn::BitCast(d, both), hn::Set(d, 8 * sizeof(hn::TFromD<D>) - 1));
  }

  alignas(16) std::uint8_t bits_[16], lengths_[16], powers_[16];
};
#endif

HWY_FLATTEN std::size_t write_words(const kernels::Words& words, const std::int8_t* codes,
                                    std::size_t count, std::byte* out, std::size_t position) {
  std::byte* at = out + position / 8;
  std::uint64_t used = position % 8, open = used == 0 ? 0 : std::to_integer<std::uint64_t>(*at);
  const auto put = [&](std::uint64_t bits, std::uint64_t length) HWY_ATTR {
    const std::uint64_t both = open | bits << used;
    std::memcpy(at, &both, sizeof both);
    used += length;
    at += used / 8;
    open = both >> (used & kMostBits);
    used %= 8;
  };
  const auto word = [&](std::size_t i)
                        HWY_ATTR { return words[static_cast<std::uint8_t>(codes[i])]; };
  std::size_t done = 0;
#if HWY_TARGET != HWY_SCALAR
  constexpr std::size_t kRun = 1024;
  const ShortWords short_words(words);
  for (std::size_t run = 0; count - done >= 64; done += run) {
    run = std::min(kRun, (count - done) / 64 * 64);
    HWY_ALIGN std::uint64_t joined[kRun / 8], lengths[kRun / 8];
    short_words.join(codes + done, run, joined, lengths);
#pragma GCC unroll 4
    for (std::size_t eight = 0; eight < run / 8; ++eight) {
      if (HWY_LIKELY(lengths[eight] <= kMostBits)) {
        put(joined[eight], lengths[eight]);
        continue;
      }
      for (std::size_t i = done + 8 * eight; i < done + 8 * eight + 8; i += 2) {
        const kernels::Word a = word(i), b = word(i + 1);
        put(a.bits | std::uint64_t{b.bits} << a.length, std::uint64_t{a.length} + b.length);
      }
    }
  }
#endif
  for (; done < count; ++done) put(word(done).bits, word(done).length);
  return 8 * static_cast<std::size_t>(at - out) + used;
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(write_words);
}

std::size_t write_words(const Words& words, const std::int8_t* codes, std::size_t count,
                        std::byte* out, std::size_t position) {
  return HWY_DYNAMIC_DISPATCH(write_words)(words, codes, count, out, position);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
