#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/bits.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <bit>
#include <cmath>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/simd-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

template <class D, class Mask>
HWY_INLINE std::uint32_t bits_of(D d, Mask mask) {
  std::uint8_t bytes[8] = {};
  hn::StoreMaskBits(d, mask, bytes);
  std::uint32_t bits;  // 16 would do, but g++ 12 can lose their zero extension at -O1
  std::memcpy(&bits, bytes, sizeof bits);
  return bits;
}

std::size_t pack_signs(const float* x, std::uint8_t* out, std::size_t count) {
  const hn::CappedTag<float, 16> d;
  const hn::RebindToSigned<decltype(d)> di;
  const std::size_t lanes = hn::Lanes(d);
  std::size_t i = 0, set = 0;
  for (; i + 32 <= count; i += 32) {
    std::uint32_t word = 0;
    for (std::size_t j = 0; j < 32; j += lanes) {
      const auto bits = hn::BitCast(di, hn::LoadU(d, x + i + j));
      word |= bits_of(di, hn::Lt(bits, hn::Zero(di))) << j;
    }
    std::memcpy(out + i / 8, &word, sizeof word);
    set += hwy::PopCount(word);
  }
  for (; i < count; i += 8) {
    unsigned byte = 0;
    for (std::size_t j = 0; j < 8 && i + j < count; ++j) {
      byte |= static_cast<unsigned>(std::signbit(x[i + j])) << j;
    }
    out[i / 8] = static_cast<std::uint8_t>(byte);
    set += hwy::PopCount(byte);
  }
  return set;
}

void mark_bytes(const std::uint8_t* bytes, std::uint8_t value, std::uint8_t* out,
                std::size_t count) {
  std::size_t i = 0;
#if HWY_TARGET != HWY_SCALAR
  const hn::ScalableTag<std::uint8_t> d;
  for (; i + hn::Lanes(d) <= count; i += hn::Lanes(d))
    hn::StoreMaskBits(d, hn::Eq(hn::LoadU(d, bytes + i), hn::Set(d, value)), out + i / 8);
#endif
  for (; i < count; ++i)
    out[i / 8] =
        static_cast<std::uint8_t>((i % 8 == 0 ? 0 : out[i / 8]) | (bytes[i] == value) << i % 8);
}

void subtract_by_sign(const float* x, float if_clear, float if_set, std::size_t count,
                      const kernels::Rest& to) {
  const kernels::Rest rest = to;
  const float* const whole = rest.whole != nullptr ? rest.whole : x;
  const auto difference = [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    if (i % 16 == 0) rest.ahead.fetch(i);
    const auto is_set =
        hn::RebindMask(d, hn::Lt(hn::BitCast(di, hn::LoadU(d, x + i)), hn::Zero(di)));
    return hn::Sub(hn::LoadU(d, whole + i),
                   hn::IfThenElse(is_set, hn::Set(d, if_set), hn::Set(d, if_clear)));
  };
  store_vectors(difference, rest.out, count, rest.past_cache);
}

void unpack_choices(const std::uint8_t* in, float if_clear, float if_set, float* out,
                    std::size_t count) {
  const hn::CappedTag<float, 16> d;
  const hn::RebindToUnsigned<decltype(d)> du;
  const std::size_t lanes = hn::Lanes(d);
  const auto clear = hn::Set(d, if_clear);
  const auto set = hn::Set(d, if_set);
  const auto lane_bit = hn::BitCast(du, [&]() HWY_ATTR {
    HWY_ALIGN std::uint32_t bit[HWY_MAX_BYTES / 4] = {};
    for (std::size_t j = 0; j < lanes; ++j) bit[j] = 1u << j;
    return hn::Load(du, bit);
  }());
  std::size_t i = 0;
  for (; i + 32 <= count; i += 32) {
    std::uint32_t word;
    std::memcpy(&word, in + i / 8, sizeof word);
    for (std::size_t j = 0; j < 32; j += lanes) {
      const auto is_set = hn::TestBit(hn::Set(du, word >> j), lane_bit);
      hn::StoreU(hn::IfThenElse(hn::RebindMask(d, is_set), set, clear), d, out + i + j);
    }
  }
  for (; i < count; ++i) {
    out[i] = (in[i / 8] >> (i % 8) & 1) != 0 ? if_set : if_clear;
  }
}

// Of the elements value(d, i). Each is asked for once.
template <class Value>
HWY_FLATTEN std::size_t select_values(const Value value, std::uint32_t threshold,
                                      std::uint32_t* out, std::size_t count) {
  const auto reach = [&](auto tag, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(tag)> di;
    const auto magnitude = hn::And(hn::BitCast(di, value(tag, i)), hn::Set(di, 0x7fffffff));
    // "Greater than threshold - 1" needs signed numbers only; magnitudes have 31 bits.
    return bits_of(di, hn::Gt(magnitude, hn::Set(di, static_cast<std::int32_t>(threshold) - 1)));
  };
  const hn::CappedTag<float, 16> d;
  std::size_t found = 0, i = 0;
  // A bit for each of 64 elements: few are set, and a jump for each vector could not be foreseen.
  for (; i + 64 <= count; i += 64) {
    std::uint64_t word = 0;
    for (std::size_t j = 0; j < 64; j += hn::Lanes(d)) word |= std::uint64_t{reach(d, i + j)} << j;
    do {
      for (int turn = 0; turn < 4; ++turn) {  // nor could one for each bit
        out[found] =
            static_cast<std::uint32_t>(i) + static_cast<std::uint32_t>(std::countr_zero(word));
        found += word != 0;
        word &= word - 1;
      }
    } while (word != 0);
  }
  for (; i < count; ++i)
    if (reach(hn::CappedTag<float, 1>(), i) & 1) out[found++] = static_cast<std::uint32_t>(i);
  return found;
}

std::size_t select_at_least(const float* x, std::uint32_t threshold, std::uint32_t* out,
                            std::size_t count) {
  return select_values([=](auto d, std::size_t i) HWY_ATTR { return hn::LoadU(d, x + i); },
                       threshold, out, count);
}

std::size_t add_and_select(const float* a, float factor, const float* b, float* sum,
                           std::uint32_t threshold, std::uint32_t* out, std::size_t count,
                           const kernels::Rest& rest) {
  const bool past_cache = goes_past_cache(rest);
  const auto add = [=](auto d, std::size_t i) HWY_ATTR {
    if (i % 16 == 0) rest.ahead.fetch(i);
    const auto value =
        hn::Add(hn::LoadU(d, a + i), hn::Mul(hn::Set(d, factor), hn::LoadU(d, b + i)));
    hn::StoreU(value, d, sum + i);
    const auto kept = finite_or_zero(d, value);
    past_cache&& hn::Lanes(d) > 1 ? hn::Stream(kept, d, rest.out + i)
                                  : hn::StoreU(kept, d, rest.out + i);
    return value;
  };
  return select_values(add, threshold, out, count);
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(pack_signs);
HWY_EXPORT(mark_bytes);
HWY_EXPORT(subtract_by_sign);
HWY_EXPORT(unpack_choices);
HWY_EXPORT(select_at_least);
HWY_EXPORT(add_and_select);
static_assert(std::endian::native == std::endian::little);
}  // namespace

std::size_t pack_signs(const float* x, std::byte* out, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(pack_signs)(x, reinterpret_cast<std::uint8_t*>(out), count);
}

void mark_bytes(const std::byte* bytes, std::byte value, std::byte* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(mark_bytes)
  (reinterpret_cast<const std::uint8_t*>(bytes), std::to_integer<std::uint8_t>(value),
   reinterpret_cast<std::uint8_t*>(out), count);
}

void subtract_by_sign(const float* x, float if_clear, float if_set, std::size_t count,
                      const Rest& rest) {
  HWY_DYNAMIC_DISPATCH(subtract_by_sign)(x, if_clear, if_set, count, rest);
}

void unpack_choices(const std::byte* in, float if_clear, float if_set, float* out,
                    std::size_t count) {
  HWY_DYNAMIC_DISPATCH(unpack_choices)
  (reinterpret_cast<const std::uint8_t*>(in), if_clear, if_set, out, count);
}

void unpack_signs(const std::byte* in, float magnitude, float* out, std::size_t count) {
  unpack_choices(in, magnitude, -magnitude, out, count);
}

std::size_t select_at_least(const float* x, std::uint32_t threshold, std::uint32_t* out,
                            std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(select_at_least)(x, threshold, out, count);
}

std::size_t add_and_select(const float* a, float factor, const float* b, float* sum,
                           std::uint32_t threshold, std::uint32_t* out, std::size_t count,
                           const Rest& rest) {
  return HWY_DYNAMIC_DISPATCH(add_and_select)(a, factor, b, sum, threshold, out, count, rest);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
