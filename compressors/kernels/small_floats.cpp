#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/small_floats.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <bit>

#include "compressors/kernels/simd-inl.hpp"
#include "compressors/kernels/small_floats.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

// Of small numbers. ConvertTo() takes three more steps for large ones.
template <class D>
HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> truncate(D, hn::VFromD<D> number) {
#if HWY_ARCH_X86 && HWY_TARGET <= HWY_AVX2
  if constexpr (sizeof number == 32) return {_mm256_cvttps_epi32(number.raw)};
#endif
#if HWY_ARCH_X86 && HWY_TARGET <= HWY_AVX3
  if constexpr (sizeof number == 64) return {_mm512_maskz_cvttps_epi32(0xffff, number.raw)};
#endif
  return hn::ConvertTo(hn::RebindToSigned<D>(), number);
}

// A code counts units in the last place, which double with every exponent. So the code of a number
// t is t / unit, rounded to an integer, and 2^mantissa_bits for each exponent above the smallest.
// kTop: top is not 1.
template <bool kRandom, bool kTop>
HWY_FLATTEN void round_to_format(const SmallFloat& format, const float* x, kernels::Scales scales,
                                 float top, const std::uint16_t* draws, std::int8_t* codes,
                                 std::size_t count, const kernels::Rest& rest) {
  const int mantissa = format.mantissa_bits, sign_bits = -(1 << (format.bits - 1));
  const std::int32_t smallest = (format.min_exponent + 127) << 23;
  const float largest = format.largest, inverse = 1 / top;
  round_vectors(
      x, codes, count, rest, [=](auto d, std::size_t i, auto value, auto& arrived) HWY_ATTR {
        const hn::RebindToSigned<decltype(d)> di;
        const auto times = [&](auto number, float factor) HWY_ATTR {
          return kTop ? hn::Mul(number, hn::Set(d, factor)) : number;
        };
        const auto scale = hn::Set(d, scales.of(i));
        auto size = hn::Min(times(hn::Div(hn::Abs(value), scale), top), hn::Set(d, largest));
        const auto exponent =
            hn::Max(hn::And(hn::BitCast(di, size), hn::Set(di, 0x7f800000)), hn::Set(di, smallest));
        auto code = hn::ShiftRightSame(hn::Sub(exponent, hn::Set(di, smallest)), 23 - mantissa);
        if (kRandom) {
          // The exponents of a power of two and of its inverse add up to 254.
          const auto unit = hn::Sub(exponent, hn::Set(di, mantissa << 23));
          const auto units = hn::Mul(size, hn::BitCast(d, hn::Sub(hn::Set(di, 254 << 23), unit)));
          const auto whole = truncate(d, hn::Add(units, part_of(d, draws + i)));
          size = hn::Mul(hn::ConvertTo(d, whole), hn::BitCast(d, unit));
          code = hn::Add(code, whole);
        } else {
          const auto many = hn::BitCast(d, hn::Add(exponent, hn::Set(di, (23 - mantissa) << 23)));
          code = hn::Add(code, round_by_adding(d, many, size));
        }
        // There is one zero: -0 would come back from some sums and not from others.
        const auto sign = hn::And(hn::BitCast(di, value), hn::Neg(code));
        arrived = hn::CopySignToAbs(hn::Mul(times(size, inverse), scale), hn::BitCast(d, sign));
        return hn::Or(code, hn::And(hn::BroadcastSignBit(sign), hn::Set(di, sign_bits)));
      });
}

void to_small_floats(const SmallFloat& format, const float* x, kernels::Scales scales, float top,
                     const std::uint16_t* draws, std::int8_t* codes, std::size_t count,
                     const kernels::Rest& rest) {
  const auto kernel = draws != nullptr
                          ? (top != 1 ? round_to_format<true, true> : round_to_format<true, false>)
                          : round_to_format<false, true>;
  kernel(format, x, scales, top, draws, codes, count, rest);
}

void from_small_floats(const SmallFloat& format, const std::int8_t* codes, kernels::Scales scales,
                       float top, float* out, std::size_t count) {
  const int shift = 23 - format.mantissa_bits;
  const std::int32_t mask = (1 << (format.bits - 1)) - 1, bias = (format.min_exponent + 126) << 23;
  const float smallest = std::bit_cast<float>(bias + (1 << 23)), inverse = 1 / top;
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const auto code =
        hn::PromoteTo(di, hn::LoadU(hn::Rebind<std::int8_t, decltype(d)>(), codes + i));
    // Right for normal numbers. The others are twice as far below the smallest normal one.
    const auto normal = hn::BitCast(
        d, hn::Add(hn::ShiftLeftSame(hn::And(code, hn::Set(di, mask)), shift), hn::Set(di, bias)));
    const auto size = hn::Min(normal, hn::Sub(hn::Add(normal, normal), hn::Set(d, smallest)));
    const auto ratio = hn::Mul(hn::CopySignToAbs(size, hn::BitCast(d, code)), hn::Set(d, inverse));
    hn::StoreU(hn::Mul(ratio, hn::Set(d, scales.of(i))), d, out + i);
  });
}

// The mantissa is the probability: a draw of as many bits is added, and carries into the exponent.
void round_to_exponents(const float* x, const std::uint16_t* draws, std::uint8_t* exponents,
                        std::size_t count, const kernels::Rest& rest) {
  round_vectors(x, reinterpret_cast<std::int8_t*>(exponents), count, rest,
                [=](auto d, std::size_t i, auto value, auto& arrived) HWY_ATTR {
                  const hn::RebindToSigned<decltype(d)> di;
                  const hn::Rebind<std::uint16_t, decltype(d)> d16;
                  const auto draw = hn::PromoteTo(di, hn::LoadU(d16, draws + i));
                  const auto part = hn::Add(hn::ShiftLeft<7>(draw), hn::Set(di, 64));
                  const auto infinity = hn::Set(di, 0x7f800000);
                  // Infinity and NaN must not carry into the sign.
                  const auto finite = hn::Min(hn::BitCast(di, hn::Abs(value)), infinity);
                  const auto power = hn::And(hn::Add(finite, part), infinity);
                  arrived = hn::CopySignToAbs(hn::BitCast(d, power), value);
                  return hn::ShiftRight<24>(hn::ShiftLeft<1>(power));
                });
}

void multiply_by_exponents(const std::uint8_t* exponents, float* x, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::uint8_t, decltype(d)> d8;
    const auto exponent = hn::PromoteTo(di, hn::LoadU(d8, exponents + i));
    const auto power = hn::BitCast(d, hn::ShiftLeft<23>(exponent));
    hn::StoreU(hn::Mul(hn::LoadU(d, x + i), power), d, x + i);
  });
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(to_small_floats);
HWY_EXPORT(from_small_floats);
HWY_EXPORT(round_to_exponents);
HWY_EXPORT(multiply_by_exponents);
}  // namespace

void to_small_floats(const SmallFloat& format, const float* x, Scales scales, float top,
                     const std::uint16_t* draws, std::int8_t* codes, std::size_t count,
                     const Rest& rest) {
  HWY_DYNAMIC_DISPATCH(to_small_floats)(format, x, scales, top, draws, codes, count, rest);
}

void from_small_floats(const SmallFloat& format, const std::int8_t* codes, Scales scales, float top,
                       float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(from_small_floats)(format, codes, scales, top, out, count);
}

void round_to_exponents(const float* x, const std::uint16_t* draws, std::uint8_t* exponents,
                        std::size_t count, const Rest& rest) {
  HWY_DYNAMIC_DISPATCH(round_to_exponents)(x, draws, exponents, count, rest);
}

void multiply_by_exponents(const std::uint8_t* exponents, float* x, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(multiply_by_exponents)(exponents, x, count);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
