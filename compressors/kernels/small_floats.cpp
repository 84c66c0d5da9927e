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

// A code counts units in the last place, which double with every exponent. So the code of a number
// t is t / unit, rounded to an integer, and 2^mantissa_bits for each exponent above the smallest.

// The exponent of a number as fp32 has it, but at least `smallest`.
template <class D>
HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> exponent_of(D d, hn::VFromD<D> number,
                                                         std::int32_t smallest) {
  const hn::RebindToSigned<D> di;
  (void)d;
  return hn::Max(hn::And(hn::BitCast(di, number), hn::Set(di, 0x7f800000)), hn::Set(di, smallest));
}

// The code with the sign of `value`, extended. There is one zero: -0 would come back from some sums and
// not from others.
template <class D, class I>
HWY_INLINE I with_sign(D d, hn::VFromD<D> value, I code, int bits) {
  const hn::RebindToSigned<D> di;
  (void)d;
  const auto zero = hn::Zero(di);
  const auto negative = hn::And(hn::Lt(hn::BitCast(di, value), zero), hn::Gt(code, zero));
  return hn::IfThenElse(negative, hn::Sub(code, hn::Set(di, 1 << (bits - 1))), code);
}

// Rounds |x / scale * top| to the nearest number of a format, and to even.
class NearestNumber {
 public:
  NearestNumber(const SmallFloat& format, float scale, float top)
      : mantissa_(format.mantissa_bits),
        smallest_((format.min_exponent + 127) << 23),
        largest_(format.largest),
        scale_(scale),
        top_(top),
        plain_(has_plain_factor(scale)),
        factor_(plain_ ? top / scale : 0) {}

  // The code, and the number that it stands for.
  template <class D>
  HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> operator()(D d, hn::VFromD<D> x,
                                                          hn::VFromD<D>& number) const {
    const hn::RebindToSigned<D> di;
    const auto size = hn::Abs(x);
    const auto about = hn::Min(hn::Mul(size, hn::Set(d, factor_)), hn::Set(d, largest_));
    const auto exponent = exponent_of(d, about, smallest_);
    const auto code = round(d, about, exponent, number);
    const auto off = hn::Abs(hn::Sub(about, number));
    const auto half_a_unit = hn::BitCast(d, hn::Add(exponent, hn::Set(di, almost_half())));
    if (HWY_LIKELY(plain_ && hn::AllFalse(d, hn::Gt(off, half_a_unit)))) return code;
    const auto ratio = hn::Div(size, hn::Set(d, scale_));
    const auto exact = hn::Min(hn::Mul(ratio, hn::Set(d, top_)), hn::Set(d, largest_));
    return round(d, exact, exponent_of(d, exact, smallest_), number);
  }

  // The same of a number that needs no scaling.
  template <class D>
  HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> as_it_is(D d, hn::VFromD<D> x,
                                                        hn::VFromD<D>& number) const {
    const auto size = hn::Min(hn::Abs(x), hn::Set(d, largest_));
    return round(d, size, exponent_of(d, size, smallest_), number);
  }

 private:
  // 2^23 units have one unit as their last place: the addition rounds.
  template <class D, class I>
  HWY_INLINE I round(D d, hn::VFromD<D> size, I exponent, hn::VFromD<D>& number) const {
    const hn::RebindToSigned<D> di;
    const auto many = hn::Add(exponent, hn::Set(di, (23 - mantissa_) << 23));
    const auto sum = hn::Add(size, hn::BitCast(d, many));
    number = hn::Sub(sum, hn::BitCast(d, many));
    const auto units = hn::Sub(hn::BitCast(di, sum), many);
    const auto steps = hn::Sub(exponent, hn::Set(di, smallest_));
    return hn::Add(units, hn::ShiftRightSame(steps, 23 - mantissa_));
  }
  // What makes half a unit, less kDoubt of one, of an exponent.
  std::int32_t almost_half() const {
    return std::bit_cast<std::int32_t>(0.5f - kDoubt) - ((127 + mantissa_) << 23);
  }

  int mantissa_;
  std::int32_t smallest_;
  float largest_, scale_, top_;
  bool plain_;
  float factor_;
};

void nearest_small_floats(const SmallFloat& format, const float* x, float scale, float top,
                          std::int8_t* codes, std::size_t count) {
  const NearestNumber nearest(format, scale, top);
  const int bits = format.bits;
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    const auto value = hn::LoadU(d, x + i);
    auto number = hn::Zero(d);
    const auto code = nearest(d, value, number);
    hn::StoreU(hn::DemoteTo(d8, with_sign(d, value, code, bits)), d8, codes + i);
  });
}

void small_floats_and_rest(const SmallFloat& format, const float* x, float scale, float top,
                           std::int8_t* codes, float* rest, std::size_t count, bool past_cache,
                           kernels::Ahead ahead) {
  const NearestNumber nearest(format, scale, top);
  const int bits = format.bits;
  const float inverse = 1.0f / top;
  const auto rest_of = [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    if (past_cache) {
      hwy::Prefetch(ahead.a + i);
      hwy::Prefetch(ahead.b + i);
    }
    const auto value = hn::LoadU(d, x + i);
    auto number = hn::Zero(d);
    const auto code = with_sign(d, value, nearest(d, value, number), bits);
    hn::StoreU(hn::DemoteTo(d8, code), d8, codes + i);
    const auto arrived = hn::Mul(hn::Mul(number, hn::Set(d, inverse)), hn::Set(d, scale));
    const auto negative = hn::RebindMask(d, hn::Lt(code, hn::Zero(di)));
    return hn::Sub(value, hn::IfThenElse(negative, hn::Neg(arrived), arrived));
  };
  store_vectors(rest_of, rest, count, past_cache);
}

void microscale_blocks(const SmallFloat& format, const float* x, std::uint8_t* scales,
                       std::int8_t* codes, float* rest, std::size_t count, bool past_cache,
                       kernels::Ahead ahead) {
  const hn::CappedTag<float, 16> d;
  const hn::RebindToSigned<decltype(d)> di;
  const hn::Rebind<std::int8_t, decltype(d)> d8;
  const std::size_t lanes = hn::Lanes(d);
  for (std::size_t first = 0; first < count; first += kMxBlock) {
    auto largest = hn::Zero(di);
    for (std::size_t j = 0; j < kMxBlock; j += lanes)
      largest = hn::Max(largest, hn::BitCast(di, hn::Abs(hn::LoadU(d, x + first + j))));
    const auto bits = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(di, largest)));
    scales[first / kMxBlock] = static_cast<std::uint8_t>(bits == 0 ? 0 : mx_exponent(format, bits));
  }
  const NearestNumber nearest(format, 1, 1);
  const int bits = format.bits;
  past_cache = past_cache && reinterpret_cast<std::uintptr_t>(rest) % (lanes * sizeof(float)) == 0;
  for (std::size_t first = 0; first < count; first += kMxBlock) {
    const std::int32_t exponent = scales[first / kMxBlock];
    const auto scale = hn::BitCast(d, hn::Set(di, exponent << 23));
    const auto inverse = hn::BitCast(d, hn::Set(di, (254 - exponent) << 23));
    for (std::size_t i = first; i < first + kMxBlock; i += lanes) {
      hwy::Prefetch(ahead.a + i);
      hwy::Prefetch(ahead.b + i);
      const auto value = hn::LoadU(d, x + i);
      auto number = hn::Zero(d);
      const auto code =
          with_sign(d, value, nearest.as_it_is(d, hn::Mul(value, inverse), number), bits);
      hn::StoreU(hn::DemoteTo(d8, code), d8, codes + i);
      const auto left =
          hn::Sub(value, hn::CopySignToAbs(hn::Mul(number, scale), hn::BitCast(d, code)));
      past_cache ? hn::Stream(left, d, rest + i) : hn::StoreU(left, d, rest + i);
    }
  }
}

void random_small_floats(const SmallFloat& format, const float* x, float scale, float top,
                         const std::uint16_t* draws, std::int8_t* codes, std::size_t count) {
  const int mantissa = format.mantissa_bits, bits = format.bits;
  const std::int32_t smallest = (format.min_exponent + 127) << 23;
  const float largest = format.largest;
  const bool plain = has_plain_factor(scale);
  const float factor = plain ? top / scale : 0;
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    const hn::Rebind<std::uint16_t, decltype(d)> d16;
    const auto value = hn::LoadU(d, x + i);
    // What is added before the units are rounded down.
    const auto draw = hn::ConvertTo(d, hn::PromoteTo(di, hn::LoadU(d16, draws + i)));
    const auto part = hn::Mul(hn::Add(draw, hn::Set(d, 0.5f)), hn::Set(d, 0x1p-16f));
    auto exponent = hn::Zero(di);
    const auto place_of = [&](auto number) HWY_ATTR {
      const auto magnitude = hn::Min(hn::Abs(number), hn::Set(d, largest));
      exponent = exponent_of(d, magnitude, smallest);
      // 1 / unit: the exponents of a power of two and of its inverse add up to 254.
      const auto inverse = hn::BitCast(d, hn::Sub(hn::Set(di, (254 + mantissa) << 23), exponent));
      return hn::Add(hn::Mul(magnitude, inverse), part);
    };
    auto place = place_of(hn::Mul(value, hn::Set(d, factor)));
    const auto off = hn::Abs(hn::Sub(place, hn::Round(place)));
    if (!plain || !hn::AllFalse(d, hn::Lt(off, hn::Set(d, kDoubt))))
      place = place_of(hn::Mul(hn::Div(value, hn::Set(d, scale)), hn::Set(d, top)));
    const auto steps = hn::ShiftRightSame(hn::Sub(exponent, hn::Set(di, smallest)), 23 - mantissa);
    const auto code = hn::Add(hn::ConvertTo(di, hn::Floor(place)), steps);
    hn::StoreU(hn::DemoteTo(d8, with_sign(d, value, code, bits)), d8, codes + i);
  });
}

void from_small_floats(const SmallFloat& format, const std::int8_t* codes, float scale, float top,
                       float* out, std::size_t count) {
  const int mantissa = format.mantissa_bits;
  const std::int32_t sign = 1 << (format.bits - 1);
  const std::int32_t unit = format.min_exponent - mantissa + 127;
  const float inverse = 1.0f / top;
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::int8_t, decltype(d)> d8;
    const auto code = hn::PromoteTo(di, hn::LoadU(d8, codes + i));
    const auto magnitude = hn::And(code, hn::Set(di, sign - 1));
    const auto one = hn::Set(di, 1);
    const auto steps = hn::Sub(hn::Max(hn::ShiftRightSame(magnitude, mantissa), one), one);
    const auto units = hn::Sub(magnitude, hn::ShiftLeftSame(steps, mantissa));
    const auto size = hn::BitCast(d, hn::ShiftLeft<23>(hn::Add(steps, hn::Set(di, unit))));
    const auto value = hn::Mul(hn::ConvertTo(d, units), size);
    const auto negative = hn::RebindMask(d, hn::Lt(code, hn::Zero(di)));
    const auto ratio =
        hn::Mul(hn::IfThenElse(negative, hn::Neg(value), value), hn::Set(d, inverse));
    hn::StoreU(hn::Mul(ratio, hn::Set(d, scale)), d, out + i);
  });
}

// The mantissa is the probability: a draw of as many bits is added, and carries into the exponent.
void round_to_exponents(const float* x, const std::uint16_t* draws, std::uint8_t* exponents,
                        std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::uint16_t, decltype(d)> d16;
    const hn::Rebind<std::uint8_t, decltype(d)> d8;
    const auto draw = hn::PromoteTo(di, hn::LoadU(d16, draws + i));
    const auto part = hn::Add(hn::ShiftLeft<7>(draw), hn::Set(di, 64));
    const auto bits = hn::And(hn::BitCast(di, hn::LoadU(d, x + i)), hn::Set(di, 0x7fffffff));
    // Infinity and NaN must not carry into the sign.
    const auto finite = hn::Min(bits, hn::Set(di, 0x7f800000));
    hn::StoreU(hn::DemoteTo(d8, hn::ShiftRight<23>(hn::Add(finite, part))), d8, exponents + i);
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
HWY_EXPORT(nearest_small_floats);
HWY_EXPORT(small_floats_and_rest);
HWY_EXPORT(microscale_blocks);
HWY_EXPORT(random_small_floats);
HWY_EXPORT(from_small_floats);
HWY_EXPORT(round_to_exponents);
HWY_EXPORT(multiply_by_exponents);
}  // namespace

void to_small_floats(const SmallFloat& format, const float* x, float scale, float top,
                     const std::uint16_t* draws, std::int8_t* codes, std::size_t count) {
  if (draws == nullptr) {
    HWY_DYNAMIC_DISPATCH(nearest_small_floats)(format, x, scale, top, codes, count);
  } else {
    HWY_DYNAMIC_DISPATCH(random_small_floats)(format, x, scale, top, draws, codes, count);
  }
}

void microscale_and_subtract(const SmallFloat& format, const float* x, std::uint8_t* scales,
                             std::int8_t* codes, float* rest, std::size_t count, bool past_cache,
                             Ahead ahead) {
  HWY_DYNAMIC_DISPATCH(microscale_blocks)(format, x, scales, codes, rest, count, past_cache, ahead);
}

void to_small_floats_and_subtract(const SmallFloat& format, const float* x, float scale, float top,
                                  std::int8_t* codes, float* rest, std::size_t count,
                                  bool past_cache, Ahead ahead) {
  HWY_DYNAMIC_DISPATCH(small_floats_and_rest)
  (format, x, scale, top, codes, rest, count, past_cache, ahead);
}

void from_small_floats(const SmallFloat& format, const std::int8_t* codes, float scale, float top,
                       float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(from_small_floats)(format, codes, scale, top, out, count);
}

void round_to_exponents(const float* x, const std::uint16_t* draws, std::uint8_t* exponents,
                        std::size_t count) {
  HWY_DYNAMIC_DISPATCH(round_to_exponents)(x, draws, exponents, count);
}

void multiply_by_exponents(const std::uint8_t* exponents, float* x, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(multiply_by_exponents)(exponents, x, count);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
