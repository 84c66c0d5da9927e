#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "src/delta/differences.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
// The order matters.
#include <hwy/cache_control.h>
#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "src/delta/differences.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::delta {
namespace HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;
namespace changes = compressors::changes;

constexpr std::size_t kBlockWords = kBlockBytes / 2;
constexpr std::size_t kAheadBytes = 2048;

/// Returns the difference modulo 2^16, with -1, 1, -2, ... mapped to 1, 2, 3, ...
HWY_INLINE std::uint16_t fold(std::uint16_t now, std::uint16_t before) {
  const auto difference = static_cast<std::int16_t>(now - before);
  return static_cast<std::uint16_t>((2 * difference) ^ (difference >> 15));
}

/// Returns the word from which fold() has made `folded`.
HWY_INLINE std::uint16_t unfold(std::uint16_t folded, std::uint16_t before) {
  return static_cast<std::uint16_t>(before + ((folded >> 1) ^ -(folded & 1)));
}

HWY_INLINE std::uint16_t word_at(const std::byte* block, std::size_t index) {
  std::uint16_t word = 0;
  std::memcpy(&word, block + 2 * index, sizeof(word));
  return word;
}

HWY_INLINE std::uint64_t mask_of(const std::byte* a, const std::byte* b) {
  std::uint64_t mask = 0;
#if HWY_TARGET == HWY_SCALAR
  for (std::size_t i = 0; i < kBlockWords; ++i)
    mask |= std::uint64_t{word_at(a, i) != word_at(b, i)} << i;
#else
  const hn::CappedTag<std::uint16_t, kBlockWords> words;
  const hn::Repartition<std::uint8_t, decltype(words)> bytes;  // need no alignment
  const auto load = [&](const std::byte* from) HWY_ATTR {
    return hn::BitCast(words, hn::LoadU(bytes, reinterpret_cast<const std::uint8_t*>(from)));
  };
#pragma GCC unroll 8
  for (std::size_t i = 0; i < kBlockWords; i += hn::Lanes(words)) {
    std::uint64_t equal = 0;
    hn::StoreMaskBits(words, hn::Eq(load(a + 2 * i), load(b + 2 * i)),
                      reinterpret_cast<std::uint8_t*>(&equal));
    mask |= equal << i;
  }
  mask = ~mask;
#endif
  return mask;
}

HWY_INLINE void find_in_block(const std::byte* now, std::byte* copy, Differences& next) {
  std::uint64_t mask = *next.mask++ = mask_of(now, copy);
  if (mask == 0) return;
  for (; mask != 0; mask &= mask - 1) {
    const auto i = static_cast<std::size_t>(std::countr_zero(mask));
    const std::uint16_t folded = fold(word_at(now, i), word_at(copy, i));
    *next.low++ = static_cast<std::uint8_t>(folded);
    *next.high++ = static_cast<std::uint8_t>(folded >> 8);
  }
  std::memcpy(copy, now, kBlockBytes);
}

HWY_INLINE void apply_to_block(Differences& next, std::byte* copy) {
  for (std::uint64_t mask = *next.mask++; mask != 0; mask &= mask - 1) {
    const auto i = static_cast<std::size_t>(std::countr_zero(mask));
    const auto folded = static_cast<std::uint16_t>(*next.low++ | *next.high++ << 8);
    const std::uint16_t word = unfold(folded, word_at(copy, i));
    std::memcpy(copy + 2 * i, &word, sizeof(word));
  }
}

std::size_t find_all(std::span<const std::byte> now, std::byte* copy, Differences found) {
  Differences next = found;
  const std::size_t rest = now.size() % kBlockBytes, whole = now.size() - rest;
  for (std::size_t at = 0; at < whole; at += kBlockBytes) {
    const std::byte* const ahead = copy + std::min(at + kAheadBytes, whole - kBlockBytes);
    hwy::Prefetch(ahead);
    hwy::Prefetch(ahead + kBlockBytes / 2);
    find_in_block(now.data() + at, copy + at, next);
  }
  if (rest > 0) {
    std::array<std::byte, kBlockBytes> last{}, kept{};
    std::memcpy(last.data(), now.data() + whole, rest);
    std::memcpy(kept.data(), copy + whole, rest);
    find_in_block(last.data(), kept.data(), next);
    std::memcpy(copy + whole, last.data(), rest);
  }
  return static_cast<std::size_t>(next.low - found.low);
}

std::size_t count_all(const std::uint64_t* mask, std::size_t blocks) {
  std::size_t count = 0;
  for (std::size_t i = 0; i < blocks; ++i) count += hwy::PopCount(mask[i]);
  return count;
}

void apply_all(Differences given, std::span<std::byte> copy) {
  Differences next = given;
  const std::size_t rest = copy.size() % kBlockBytes, whole = copy.size() - rest;
  for (std::size_t at = 0; at < whole; at += kBlockBytes) {
    const std::byte* const ahead = copy.data() + std::min(at + kAheadBytes, whole - kBlockBytes);
    hwy::Prefetch(ahead);
    hwy::Prefetch(ahead + kBlockBytes / 2);
    apply_to_block(next, copy.data() + at);
  }
  if (rest == 0) return;
  std::array<std::byte, kBlockBytes> last{};
  std::memcpy(last.data(), copy.data() + whole, rest);
  apply_to_block(next, last.data());
  std::memcpy(copy.data() + whole, last.data(), rest);
}

// The compiler turns this loop into vector code for each instruction set.
changes::Hash hash_all(std::span<const std::byte> piece) {
  constexpr std::size_t kWord = sizeof(std::uint64_t);
  const std::size_t words = piece.size() / kWord, rest = piece.size() % kWord;
  changes::Hash hash;
  for (std::size_t i = 0; i < words; ++i) {
    std::uint64_t word = 0;
    std::memcpy(&word, piece.data() + i * kWord, kWord);
    hash.add(word, i);
  }
  if (rest > 0) {
    std::uint64_t last = 0;
    std::memcpy(&last, piece.data() + words * kWord, rest);
    hash.add(last, words);
  }
  return hash;
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::delta
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::delta {
namespace {
HWY_EXPORT(find_all);
HWY_EXPORT(count_all);
HWY_EXPORT(apply_all);
HWY_EXPORT(hash_all);
}  // namespace

std::size_t find_differences(std::span<const std::byte> now, std::byte* copy, Differences found) {
  return HWY_DYNAMIC_DISPATCH(find_all)(now, copy, found);
}

std::size_t count_differences(const std::uint64_t* mask, std::size_t blocks) {
  return HWY_DYNAMIC_DISPATCH(count_all)(mask, blocks);
}

void apply_differences(Differences given, std::span<std::byte> copy) {
  HWY_DYNAMIC_DISPATCH(apply_all)(given, copy);
}

compressors::changes::Hash hash_of(std::span<const std::byte> piece) {
  return HWY_DYNAMIC_DISPATCH(hash_all)(piece);
}

}  // namespace tersum::delta
#endif  // HWY_ONCE
