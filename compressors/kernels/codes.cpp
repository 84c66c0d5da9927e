#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/codes.cpp"
#include <hwy/cache_control.h>
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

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

void dequantise(const std::int8_t* codes, float scale, int levels, float* out, std::size_t count) {
  const float inverse = 1.0f / static_cast<float>(levels);
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    const auto level = hn::ConvertTo(d, hn::PromoteTo(di, hn::LoadU(d8, codes + i)));
    const auto ratio = hn::Mul(level, hn::Set(d, inverse));
    hn::StoreU(hn::Mul(ratio, hn::Set(d, scale)), d, out + i);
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
  const std::size_t whole = count - count % 8;
  for (std::size_t lane = 0; lane < 8; lane += hn::Lanes(d)) {
    const auto mask = hn::LoadU(du, kMasks + lane), sign = hn::And(mask, hn::Set(du, kSigns));
    const auto unit = hn::Mul(hn::LoadU(d, kUnits + lane), hn::Set(d, kInverse));
    for (std::size_t i = 0; i < whole; i += 8) {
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

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {

HWY_EXPORT(quantise);
HWY_EXPORT(dequantise);
HWY_EXPORT(dequantise_nibbles);
HWY_EXPORT(pack_nibbles);
HWY_EXPORT(unpack_nibbles);

static_assert(std::endian::native == std::endian::little);

// Eight codes of any width fill whole bytes. In a 64-bit word neighbours move together, then pairs, then
// fours. This is the mask of the low `bits` of each field of `width`.
constexpr std::uint64_t low_bits(int bits, int width) {
  const std::uint64_t ones =
      width == 64 ? 1 : ~std::uint64_t{0} / ((std::uint64_t{1} << width) - 1);
  return ones * ((std::uint64_t{1} << bits) - 1);
}

template <int kBits>
void pack_words(const std::int8_t* codes, std::byte* out, std::size_t count) {
  const auto pack = [=](std::size_t i, std::size_t size) {
    std::uint64_t word = 0;
    std::memcpy(&word, codes + i, size);
    for (int n = 1; n < 8; n *= 2) {
      const std::uint64_t mask = low_bits(n * kBits, 16 * n);
      word = (word & mask) | (word >> 8 * n & mask) << n * kBits;
    }
    std::memcpy(out + i / 8 * kBits, &word, (size * kBits + 7) / 8);
  };
  for (std::size_t i = 0; i + 8 <= count; i += 8) pack(i, 8);
  if (count % 8 != 0) pack(count - count % 8, count % 8);
}

template <int kBits>
void unpack_words(const std::byte* in, std::int8_t* codes, std::size_t count) {
  const auto unpack = [=](std::size_t i, std::size_t size, std::size_t bytes) {
    std::uint64_t word = 0;
    std::memcpy(&word, in + i / 8 * kBits, bytes);
    for (int n = 4; n > 0; n /= 2) {
      const std::uint64_t mask = low_bits(n * kBits, 16 * n);
      word = (word & mask) | (word >> n * kBits & mask) << 8 * n;
    }
    word |= (word >> (kBits - 1) & low_bits(1, 8)) * (0xffu << kBits & 0xffu);  // signs
    std::memcpy(codes + i, &word, size);
  };
  std::size_t i = 0;
  for (; i + 32 <= count; i += 8) unpack(i, 8, 8);  // so many bytes are there
  for (; i < count; i += 8) {
    const std::size_t size = count - i < 8 ? count - i : 8;
    unpack(i, size, (size * kBits + 7) / 8);
  }
}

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

void pack_codes(const std::int8_t* codes, int bits, std::byte* out, std::size_t count) {
  switch (bits) {
    case 2:
      return pack_words<2>(codes, out, count);
    case 3:
      return pack_words<3>(codes, out, count);
    case 4: {
      const std::size_t done =
          HWY_DYNAMIC_DISPATCH(pack_nibbles)(codes, reinterpret_cast<std::uint8_t*>(out), count);
      return pack_words<4>(codes + done, out + done / 2, count - done);
    }
    case 5:
      return pack_words<5>(codes, out, count);
    case 6:
      return pack_words<6>(codes, out, count);
    case 7:
      return pack_words<7>(codes, out, count);
    default:
      if (count > 0) std::memcpy(out, codes, count);
  }
}

void unpack_codes(const std::byte* in, int bits, std::int8_t* codes, std::size_t count) {
  switch (bits) {
    case 2:
      return unpack_words<2>(in, codes, count);
    case 3:
      return unpack_words<3>(in, codes, count);
    case 4: {
      const std::size_t done = HWY_DYNAMIC_DISPATCH(unpack_nibbles)(
          reinterpret_cast<const std::uint8_t*>(in), codes, count);
      return unpack_words<4>(in + done / 2, codes + done, count - done);
    }
    case 5:
      return unpack_words<5>(in, codes, count);
    case 6:
      return unpack_words<6>(in, codes, count);
    case 7:
      return unpack_words<7>(in, codes, count);
    default:
      if (count > 0) std::memcpy(codes, in, count);
  }
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
