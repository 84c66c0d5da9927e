// Per-target helpers of the SIMD kernels. Included once for every instruction set, as Highway's
// foreach_target asks; only kernel files include it.
#if defined(TERSUM_COMPRESSORS_SIMD_INL_HPP) == defined(HWY_TARGET_TOGGLE)
#ifdef TERSUM_COMPRESSORS_SIMD_INL_HPP
#undef TERSUM_COMPRESSORS_SIMD_INL_HPP
#else
#define TERSUM_COMPRESSORS_SIMD_INL_HPP
#endif

#include <hwy/cache_control.h>
#include <hwy/highway.h>

#include <cstddef>
#include <cstdint>

#include "compressors/kernels/kernels.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

// Calls op(d, i) for whole vectors of floats, then op(d1, i) with a vector of one lane for each
// element that is left: every element sees the same operations, so the vector width cannot show.
template <class Op>
HWY_INLINE void for_each_vector(std::size_t count, const Op& op) {
  const hn::CappedTag<float, 16> d;
  const std::size_t lanes = hn::Lanes(d);
  std::size_t i = 0;
  for (; i + lanes <= count; i += lanes) op(d, i);
  const hn::CappedTag<float, 1> one;
  for (; i < count; ++i) op(one, i);
}

// out = value(d, i). `past_cache`: it need not go through the cache.
template <class Value>
HWY_INLINE void store_vectors(const Value& value, float* out, std::size_t count, bool past_cache) {
  const hn::ScalableTag<float> d;
  const std::size_t lanes = hn::Lanes(d);
  std::size_t done = 0;
  // Only whole vectors in their places can go past the cache.
  if (past_cache && reinterpret_cast<std::uintptr_t>(out) % (lanes * sizeof(float)) == 0) {
    for (; done + lanes <= count; done += lanes) hn::Stream(value(d, done), d, out + done);
  }
  for_each_vector(count - done, [&](auto tag, std::size_t i) HWY_ATTR {
    hn::StoreU(value(tag, done + i), tag, out + done + i);
  });
}

template <class D>
HWY_INLINE hn::VFromD<D> finite_or_zero(D d, hn::VFromD<D> value) {
  const hn::RebindToSigned<D> di;
  const auto magnitude = hn::And(hn::BitCast(di, value), hn::Set(di, 0x7fffffff));
  const auto finite = hn::RebindMask(d, hn::Lt(magnitude, hn::Set(di, 0x7f800000)));
  return hn::IfThenElseZero(finite, value);
}

// Stores four vectors of small integers as bytes.
template <class D, class V>
HWY_INLINE void store_four(D d, V a, V b, V c, V e, std::int8_t* out) {
#if HWY_TARGET == HWY_AVX2  // a third of the shuffles
  const __m256i mixed =
      _mm256_packs_epi16(_mm256_packs_epi32(a.raw, b.raw), _mm256_packs_epi32(c.raw, e.raw));
  _mm256_storeu_si256(
      reinterpret_cast<__m256i*>(out),
      _mm256_permutevar8x32_epi32(mixed, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7)));
  (void)d;
#elif HWY_TARGET <= HWY_AVX3 && HWY_ARCH_X86
  const __m512i mixed =
      _mm512_packs_epi16(_mm512_packs_epi32(a.raw, b.raw), _mm512_packs_epi32(c.raw, e.raw));
  const __m512i order = _mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
  _mm512_storeu_si512(out, _mm512_maskz_permutexvar_epi32(0xffff, order, mixed));
  (void)d;
#else
  const hn::Rebind<std::int8_t, D> d8;
  hn::StoreU(hn::DemoteTo(d8, a), d8, out);
  hn::StoreU(hn::DemoteTo(d8, b), d8, out + hn::Lanes(d));
  hn::StoreU(hn::DemoteTo(d8, c), d8, out + 2 * hn::Lanes(d));
  hn::StoreU(hn::DemoteTo(d8, e), d8, out + 3 * hn::Lanes(d));
#endif
}

// Only whole vectors in their places can.
HWY_INLINE bool goes_past_cache(const kernels::Rest& rest) {
  const std::size_t bytes = hn::Lanes(hn::CappedTag<float, 16>()) * sizeof(float);
  return rest.past_cache && reinterpret_cast<std::uintptr_t>(rest.out) % bytes == 0;
}

// The loop of all quantisers: codes = round(d, i, x, arrived), which also says what arrives of x. Vectors
// have at most 16 lanes.
template <class Round>
HWY_INLINE HWY_FLATTEN void round_vectors(const float* x, std::int8_t* codes, std::size_t count,
                                          const kernels::Rest rest, const Round round) {
  const hn::CappedTag<float, 16> d;
  const std::size_t lanes = hn::Lanes(d);
  const bool past_cache = goes_past_cache(rest);
  const float* const whole = rest.whole != nullptr ? rest.whole : x;
  const auto code_at = [&](auto tag, std::size_t i, auto& lost) HWY_ATTR {
    const auto value = hn::LoadU(tag, x + i);
    const auto code = round(tag, i, value, lost);
    lost = hn::Sub(hn::LoadU(tag, whole + i), lost);
    return code;
  };
  const auto keep = [&](auto lost, std::size_t i) HWY_ATTR {
    past_cache ? hn::Stream(lost, d, rest.out + i) : hn::StoreU(lost, d, rest.out + i);
  };
  std::size_t i = 0;
  for (; i + 4 * lanes <= count; i += 4 * lanes) {
    for (std::size_t line = 0; line < 4 * lanes; line += 16) rest.ahead.fetch(i + line);
    // Four side by side, since each is a long chain of steps that wait for each other.
    hn::Vec<decltype(d)> a, b, c, e;
    store_four(d, code_at(d, i, a), code_at(d, i + lanes, b), code_at(d, i + 2 * lanes, c),
               code_at(d, i + 3 * lanes, e), codes + i);
    if (rest.out == nullptr) continue;
    keep(a, i);
    keep(b, i + lanes);
    keep(c, i + 2 * lanes);
    keep(e, i + 3 * lanes);
  }
  const auto finish = [&](auto tag) HWY_ATTR {
    const hn::Rebind<std::int8_t, decltype(tag)> d8;
    for (auto lost = hn::Zero(tag); i + hn::Lanes(tag) <= count; i += hn::Lanes(tag)) {
      hn::StoreU(hn::DemoteTo(d8, code_at(tag, i, lost)), d8, codes + i);
      if (rest.out != nullptr) hn::StoreU(lost, tag, rest.out + i);
    }
  };
  finish(d);
  finish(hn::CappedTag<float, 1>());
}

// (draw + 1/2) / 2^16, exactly.
template <class D>
HWY_INLINE hn::VFromD<D> part_of(D d, const std::uint16_t* draws) {
  const hn::RebindToSigned<D> di;
  const auto draw = hn::PromoteTo(di, hn::LoadU(hn::Rebind<std::uint16_t, D>(), draws));
  return hn::Sub(hn::Or(hn::BitCast(d, draw), hn::Set(d, 128.0f)), hn::Set(d, 128.0f - 0x1p-17f));
}

// Rounds a small `number` to a multiple of the last place of `many`, to even, and counts those places.
template <class D>
HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> round_by_adding(D, hn::VFromD<D> many,
                                                             hn::VFromD<D>& number) {
  const hn::RebindToSigned<D> di;
  const auto sum = hn::Add(number, many);
  number = hn::Sub(sum, many);
  return hn::Sub(hn::BitCast(di, sum), hn::BitCast(di, many));
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#endif
