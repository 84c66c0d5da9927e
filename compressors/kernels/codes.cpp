#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/codes.cpp"
#include <hwy/cache_control.h>
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/simd-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

template <bool kRandom>
void round_to_levels(const float* x, float scale, float top, const std::uint16_t* draws,
                     std::int8_t* codes, std::size_t count, const kernels::Rest& rest) {
  const float inverse = 1 / top;
  round_vectors(x, codes, count, rest,
                [=](auto d, std::size_t i, auto value, auto& arrived) HWY_ATTR {
                  // The quotient comes first: it is at most 1 whatever the scale, so nothing can overflow.
                  auto level = hn::Mul(hn::Div(value, hn::Set(d, scale)), hn::Set(d, top));
                  if (kRandom) level = hn::Floor(hn::Add(level, part_of(d, draws + i)));
                  const auto code = round_by_adding(d, hn::Set(d, 0x1.8p23f), level);
                  arrived = hn::Mul(hn::Mul(level, hn::Set(d, inverse)), hn::Set(d, scale));
                  return code;
                });
}

void quantise(const float* x, float scale, int levels, const std::uint16_t* draws,
              std::int8_t* codes, std::size_t count, const kernels::Rest& rest) {
  (draws != nullptr ? round_to_levels<true> : round_to_levels<false>)(x, scale,
                                                                      static_cast<float>(levels),
                                                                      draws, codes, count, rest);
}

// Decoded gradients go to memory that has left the cache. With this that takes half the time, and a
// third less than writing past the cache (Xeon).
HWY_INLINE void prepare_next_page(const float* out) {
  __builtin_prefetch(out + 1024, 0, 2);
}

void dequantise(const std::int8_t* codes, float scale, int levels, float* out, std::size_t count) {
  const float inverse = 1.0f / static_cast<float>(levels);
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    const auto level = hn::ConvertTo(d, hn::PromoteTo(di, hn::LoadU(d8, codes + i)));
    const auto ratio = hn::Mul(level, hn::Set(d, inverse));
    prepare_next_page(out + i);
    hn::StoreU(hn::Mul(ratio, hn::Set(d, scale)), d, out + i);
  });
}

void quantise_four_levels(const float* x, float unit, std::int8_t* codes, std::size_t count,
                          const kernels::Rest& rest) {
  round_vectors(
      x, codes, count, rest, [=](auto d, std::size_t, auto value, auto& arrived) HWY_ATTR {
        const hn::RebindToSigned<decltype(d)> di;
        const auto outer = hn::Gt(hn::Abs(value), hn::Set(d, 2 * unit));
        arrived =
            hn::CopySignToAbs(hn::IfThenElse(outer, hn::Set(d, 3 * unit), hn::Set(d, unit)), value);
        return hn::Xor(hn::IfThenElseZero(hn::RebindMask(di, outer), hn::Set(di, 1)),
                       hn::BroadcastSignBit(hn::BitCast(di, value)));
      });
}

void dequantise_four_levels(const std::int8_t* codes, float unit, float* out, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    const auto code = hn::PromoteTo(di, hn::LoadU(d8, codes + i));
    const auto level = hn::ConvertTo(d, hn::Add(hn::Add(code, code), hn::Set(di, 1)));
    prepare_next_page(out + i);
    hn::StoreU(hn::Mul(level, hn::Set(d, unit)), d, out + i);
  });
}

// Eight codes are a word. Each lane takes its code where it is, as a multiple of a power of 16, which the
// first product takes away exactly.
void dequantise_nibbles(const std::byte* in, float scale, float* out, std::size_t count) {
  constexpr float kInverse = 1.0f / 7;
  constexpr std::uint32_t kSigns = 0x88888888;
  static constexpr std::uint32_t kMasks[] = {0xf,     0xf0,     0xf00,     0xf000,
                                             0xf0000, 0xf00000, 0xf000000, 0xf0000000};
  static constexpr float kUnits[] = {1,       0x1p-4,  0x1p-8,  0x1p-12,
                                     0x1p-16, 0x1p-20, 0x1p-24, 0x1p-28};
  const hn::CappedTag<float, 8> d;
  const hn::RebindToUnsigned<decltype(d)> du;
  const hn::RebindToSigned<decltype(d)> di;
  std::size_t first = 0;
#if HWY_TARGET <= HWY_AVX3 && HWY_ARCH_X86  // one vector holds all 16 values
  const __m512 codes = _mm512_setr_ps(0, 1, 2, 3, 4, 5, 6, 7, -8, -7, -6, -5, -4, -3, -2, -1);
  const __m512 values = codes * kInverse * scale;
  for (; first + 16 <= count; first += 16) {
    prepare_next_page(out + first);
    const __m128i bytes = _mm_loadl_epi64(reinterpret_cast<const __m128i*>(in + first / 2));
    const __m512i low = _mm512_maskz_cvtepu8_epi64(0xff, bytes);
    _mm512_storeu_ps(out + first, _mm512_maskz_permutexvar_ps(0xffff, low | low << 28, values));
  }
#endif
  const std::size_t whole = count - count % 8;
  for (std::size_t lane = 0; lane < 8; lane += hn::Lanes(d)) {
    const auto mask = hn::LoadU(du, kMasks + lane), sign = hn::And(mask, hn::Set(du, kSigns));
    const auto unit = hn::Mul(hn::LoadU(d, kUnits + lane), hn::Set(d, kInverse));
    for (std::size_t i = first; i < whole; i += 8) {
      prepare_next_page(out + i);
      std::uint32_t word;
      std::memcpy(&word, in + i / 2, sizeof word);
      const auto code = hn::Sub(hn::Xor(hn::And(hn::Set(du, word), mask), sign), sign);
      const auto ratio = hn::Mul(hn::ConvertTo(d, hn::BitCast(di, code)), unit);
      hn::StoreU(hn::Mul(ratio, hn::Set(d, scale)), d, out + i + lane);
    }
  }
  for (std::size_t i = whole; i < count; ++i) {
    const int nibble = std::to_integer<int>(in[i / 2]) >> i % 2 * 4 & 15;
    out[i] = static_cast<float>((nibble ^ 8) - 8) * kInverse * scale;
  }
}

// Whole vectors of pairs of 4-bit codes; returns how many codes were packed.
std::size_t pack_nibbles(const std::int8_t* codes, std::uint8_t* out, std::size_t count) {
  const hn::ScalableTag<std::int16_t> d;
  const hn::Repartition<std::int8_t, decltype(d)> d8;
  const hn::Rebind<std::uint8_t, decltype(d)> half;
  const std::size_t pairs = hn::Lanes(d);
  std::size_t i = 0;
#if HWY_TARGET != HWY_SCALAR
  for (; i + 2 * pairs <= count; i += 2 * pairs) {
    const auto both = hn::BitCast(d, hn::LoadU(d8, codes + i));
    const auto low = hn::And(both, hn::Set(d, 0x000f));
    const auto high = hn::And(hn::ShiftRight<4>(both), hn::Set(d, 0x00f0));
    hn::StoreU(hn::DemoteTo(half, hn::Or(low, high)), half, out + i / 2);
  }
#else
  (void)codes, (void)out, (void)count, (void)pairs, (void)d8, (void)half;
#endif
  return i;
}

// The other way.
std::size_t unpack_nibbles(const std::uint8_t* in, std::int8_t* codes, std::size_t count) {
  const hn::ScalableTag<std::int16_t> d;
  const hn::Repartition<std::int8_t, decltype(d)> d8;
  const hn::Rebind<std::uint8_t, decltype(d)> half;
  const std::size_t pairs = hn::Lanes(d);
  std::size_t i = 0;
#if HWY_TARGET != HWY_SCALAR
  const auto sign = hn::Set(d8, 8);
  for (; i + 2 * pairs <= count; i += 2 * pairs) {
    const auto both = hn::PromoteTo(d, hn::LoadU(half, in + i / 2));
    const auto low = hn::And(both, hn::Set(d, 0x000f));
    const auto high = hn::ShiftLeft<4>(hn::And(both, hn::Set(d, 0x00f0)));
    const auto nibbles = hn::BitCast(d8, hn::Or(low, high));
    hn::StoreU(hn::Sub(hn::Xor(nibbles, sign), sign), d8, codes + i);
  }
#else
  (void)in, (void)codes, (void)count, (void)pairs, (void)d8, (void)half;
#endif
  return i;
}

// Eight codes of any width fill whole bytes. In a 64-bit word neighbours move together, then pairs, then
// fours. This is the mask of the low `bits` of each field of `width`.
constexpr std::uint64_t low_bits(int bits, int width) {
  const std::uint64_t ones =
      width == 64 ? 1 : ~std::uint64_t{0} / ((std::uint64_t{1} << width) - 1);
  return ones * ((std::uint64_t{1} << bits) - 1);
}

// Codes are packed in runs, and each piece of a run has 16 bytes, or as many as a vector.
constexpr std::size_t kRun = 1024, kPiece = HWY_TARGET == HWY_SCALAR ? 8 : 16;

// Calls copy(first code, first byte, bytes) for each piece of `count` packed codes. It may be given the
// first bytes of the next pieces, too: whole ones are quicker to copy.
template <class Copy>
HWY_INLINE void for_each_piece(int bits, std::size_t count, const Copy& copy) {
  const std::size_t step = kPiece / 8 * static_cast<std::size_t>(bits);
  const std::size_t bytes = (count * static_cast<std::size_t>(bits) + 7) / 8;
  std::size_t code = 0, at = 0;
#pragma GCC unroll 4
  for (; at + kPiece <= bytes; at += step, code += kPiece) copy(code, at, kPiece);
  for (; at < bytes; at += step, code += kPiece) copy(code, at, bytes - at);
}

// Joins the first `bits` bytes of the two words of each piece; or the other way.
template <class D>
HWY_INLINE auto byte_mover(D d, int bits, bool joins) {
#if HWY_TARGET == HWY_SCALAR
  return (void)d, (void)bits, (void)joins, [](auto words) { return words; };
#else
  const hn::Repartition<std::int8_t, D> d8;
  const auto place = hn::And(hn::Iota(d8, 0), hn::Set(d8, 15));
  const auto last = hn::Set(d8, static_cast<std::int8_t>(joins ? bits - 1 : 7));
  const auto gap = hn::Set(d8, static_cast<std::int8_t>(joins ? 8 - bits : bits - 8));
  const auto from =
      hn::And(hn::Add(place, hn::IfThenElseZero(hn::Gt(place, last), gap)), hn::Set(d8, 15));
  return [=](auto words) HWY_ATTR {
    return hn::BitCast(d, hn::TableLookupBytes(hn::BitCast(d8, words), from));
  };
#endif
}

// Up to kRun codes.
void close_up(const std::int8_t* codes, int bits, std::byte* out, std::size_t count) {
  const hn::CappedTag<std::uint64_t, 8> d;
  const std::size_t vector = 8 * hn::Lanes(d);
  const auto join = byte_mover(d, bits, true);
  HWY_ALIGN std::uint64_t words[kRun / 8];
  const auto close = [&](const void* from, std::size_t i) HWY_ATTR {
    auto word = hn::Zero(d);
    std::memcpy(&word, from, sizeof word);
    for (int n = 1; n < 8; n *= 2) {
      const auto mask = hn::Set(d, low_bits(n * bits, 16 * n));
      const auto upper = hn::And(hn::ShiftRightSame(word, 8 * n), mask);
      word = hn::OrAnd(hn::Shl(upper, hn::Set(d, static_cast<unsigned>(n * bits))), word, mask);
    }
    hn::Store(join(word), d, words + i / 8);
  };
  std::size_t i = 0;
  for (; i + vector <= count; i += vector) close(codes + i, i);
  if (i < count) {
    std::int8_t last[64] = {};
    std::memcpy(last, codes + i, count - i);
    close(last, i);
  }
  for_each_piece(bits, count, [&](std::size_t code, std::size_t at, std::size_t bytes) HWY_ATTR {
    std::memcpy(out + at, words + code / 8, bytes);
  });
}

// The other way, with signs extended.
void spread_out(const std::byte* in, int bits, std::int8_t* codes, std::size_t count) {
  const hn::CappedTag<std::uint64_t, 8> d;
  const std::size_t vector = 8 * hn::Lanes(d);
  const auto part = byte_mover(d, bits, false);
  HWY_ALIGN std::uint64_t words[kRun / 8];
  std::fill_n(words + (count - 1) / 64 * 8, 8, 0);
  for_each_piece(bits, count, [&](std::size_t code, std::size_t at, std::size_t bytes) HWY_ATTR {
    std::memcpy(words + code / 8, in + at, bytes);
  });
  const auto shift = [&](int places) HWY_ATTR { return hn::Set(d, static_cast<unsigned>(places)); };
  const auto spread = [&](std::size_t i) HWY_ATTR {
    auto word = part(hn::Load(d, words + i / 8));
    for (int n = 4; n > 0; n /= 2) {
      const auto mask = hn::Set(d, low_bits(n * bits, 16 * n));
      const auto upper = hn::And(hn::Shr(word, shift(n * bits)), mask);
      word = hn::OrAnd(hn::ShiftLeftSame(upper, 8 * n), word, mask);
    }
    const auto signs = hn::And(word, hn::Set(d, low_bits(1, 8) << (bits - 1)));
    return hn::Or(word, hn::Sub(hn::Shl(signs, shift(9 - bits)), signs));
  };
  for (std::size_t i = 0; i < count; i += vector) {
    const auto word = spread(i);
    i + vector <= count ? std::memcpy(codes + i, &word, sizeof word)
                        : std::memcpy(codes + i, &word, count - i);
  }
}

void pack_threes(const std::int8_t* codes, std::byte* out, std::size_t bytes) {
  std::size_t done = 0;
#if HWY_TARGET != HWY_SCALAR  // the byte that would begin at each code, and of those each fifth
  const hn::CappedTag<std::int8_t, 64> d;
  const hn::FixedTag<std::int8_t, 16> piece;
  static constexpr auto kFifths = [] {
    std::array<std::int8_t, 80> from{};
    from.fill(-128);
    for (std::size_t i = 0; i < 16; ++i)
      from[5 * i / 16 * 16 + i] = static_cast<std::int8_t>(5 * i % 16);
    return from;
  }();
  for (; done + 64 < bytes; done += 64) {
    HWY_ALIGN std::int8_t all[5 * 64];
    for (std::size_t i = 0; i < sizeof all; i += hn::Lanes(d)) {
      const std::int8_t* const first = codes + 5 * done + i;
      auto sum = hn::LoadU(d, first);
      for (int digit = 1; digit < 5; ++digit)
        sum = hn::Add(hn::Add(sum, sum), hn::Add(sum, hn::LoadU(d, first + digit)));
      hn::Store(hn::Add(sum, hn::Set(d, 121)), d, all + i);
    }
    for (std::size_t i = 0; i < 64; i += 16) {
      auto chosen = hn::Zero(piece);
      for (std::size_t j = 0; j < 80; j += 16) {
        chosen = hn::Or(chosen, hn::TableLookupBytesOr0(hn::Load(piece, all + 5 * i + j),
                                                        hn::LoadU(piece, &kFifths[j])));
      }
      hn::StoreU(chosen, piece, reinterpret_cast<std::int8_t*>(out + done + i));
    }
  }
#endif
  for (const std::int8_t* c = codes + 5 * done; done < bytes; c += 5)
    out[done++] = static_cast<std::byte>(121 + 81 * c[0] + 27 * c[1] + 9 * c[2] + 3 * c[3] + c[4]);
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {

HWY_EXPORT(quantise);
HWY_EXPORT(dequantise);
HWY_EXPORT(quantise_four_levels);
HWY_EXPORT(dequantise_four_levels);
HWY_EXPORT(dequantise_nibbles);
HWY_EXPORT(pack_nibbles);
HWY_EXPORT(unpack_nibbles);
HWY_EXPORT(close_up);
HWY_EXPORT(spread_out);
HWY_EXPORT(pack_threes);

static_assert(std::endian::native == std::endian::little);
using HWY_NAMESPACE::kRun;

}  // namespace

void quantise(const float* x, float scale, int levels, const std::uint16_t* draws,
              std::int8_t* codes, std::size_t count, const Rest& rest) {
  HWY_DYNAMIC_DISPATCH(quantise)(x, scale, levels, draws, codes, count, rest);
}

void dequantise(const std::int8_t* codes, float scale, int levels, float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(dequantise)(codes, scale, levels, out, count);
}

void dequantise_nibbles(const std::byte* in, float scale, float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(dequantise_nibbles)(in, scale, out, count);
}

void quantise_four_levels(const float* x, float unit, std::int8_t* codes, std::size_t count,
                          const Rest& rest) {
  HWY_DYNAMIC_DISPATCH(quantise_four_levels)(x, unit, codes, count, rest);
}

void dequantise_four_levels(const std::int8_t* codes, float unit, float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(dequantise_four_levels)(codes, unit, out, count);
}

void pack_codes(const std::int8_t* codes, int bits, std::byte* out, std::size_t count) {
  // Payloads are written piece by piece, too slowly for the processor to fetch their lines ahead.
  for (std::size_t byte = 0; byte < count * static_cast<std::size_t>(bits) / 8; byte += 64)
    hwy::Prefetch(out + kRun + byte);
  if (bits == 8) return void(std::copy_n(reinterpret_cast<const std::byte*>(codes), count, out));
  std::size_t done = 0;
  if (bits == 4)
    done = HWY_DYNAMIC_DISPATCH(pack_nibbles)(codes, reinterpret_cast<std::uint8_t*>(out), count);
  for (; done < count; done += kRun) {
    std::byte* const to = out + done / 8 * static_cast<std::size_t>(bits);
    HWY_DYNAMIC_DISPATCH(close_up)(codes + done, bits, to, std::min(kRun, count - done));
  }
}

void unpack_codes(const std::byte* in, int bits, std::int8_t* codes, std::size_t count) {
  if (bits == 8) return void(std::copy_n(in, count, reinterpret_cast<std::byte*>(codes)));
  std::size_t done = 0;
  if (bits == 4)
    done = HWY_DYNAMIC_DISPATCH(unpack_nibbles)(reinterpret_cast<const std::uint8_t*>(in), codes,
                                                count);
  for (; done < count; done += kRun) {
    const std::byte* const from = in + done / 8 * static_cast<std::size_t>(bits);
    HWY_DYNAMIC_DISPATCH(spread_out)(from, bits, codes + done, std::min(kRun, count - done));
  }
}

void pack_threes(const std::int8_t* codes, std::byte* out, std::size_t bytes) {
  HWY_DYNAMIC_DISPATCH(pack_threes)(codes, out, bytes);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
