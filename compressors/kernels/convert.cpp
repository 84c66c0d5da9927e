// Casts as integer arithmetic on the bits, so that every instruction set gives the same result:
// hardware casts differ in what they do to NaN, and not every target has them for fp16 and bf16.
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/convert.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <cstring>
#include <string>

#include "compressors/kernels/convert.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/simd-inl.hpp"
#include "tersum/error.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

// A 16-bit type: its codes as 32-bit integers.
struct Half {
  template <class D>
  static HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> narrow(D d, hn::VFromD<D> value) {
    const hn::RebindToUnsigned<D> du;
    const hn::RebindToSigned<D> di;
    const auto bits = hn::BitCast(du, value);
    const auto magnitude = hn::And(bits, hn::Set(du, 0x7fffffffu));
    const auto sign = hn::ShiftRight<16>(hn::AndNot(hn::Set(du, 0x7fffffffu), bits));
    // Normal halves: round away 13 bits of the fraction to nearest even, move the exponent's bias.
    const auto odd = hn::And(hn::ShiftRight<13>(magnitude), hn::Set(du, 1u));
    const auto rounded = hn::Add(hn::Add(magnitude, hn::Set(du, 0xfffu)), odd);
    const auto normal = hn::Sub(hn::ShiftRight<13>(rounded), hn::Set(du, 112u << 10));
    // Subnormal halves: the last place of 0.5f is 2^-24, theirs, so the addition rounds for us.
    const auto shifted = hn::Add(hn::BitCast(d, magnitude), hn::Set(d, 0.5f));
    const auto subnormal = hn::Sub(hn::BitCast(du, shifted), hn::Set(du, 0x3f000000u));
    const auto nan =
        hn::Or(hn::And(hn::ShiftRight<13>(magnitude), hn::Set(du, 0x3ffu)), hn::Set(du, 0x7e00u));
    const auto signed_magnitude = hn::BitCast(di, magnitude);
    auto half = hn::IfThenElse(
        hn::RebindMask(du, hn::Lt(signed_magnitude, hn::Set(di, 0x38800000))), subnormal, normal);
    half = hn::IfThenElse(hn::RebindMask(du, hn::Gt(signed_magnitude, hn::Set(di, 0x477fefff))),
                          hn::Set(du, 0x7c00u), half);
    half = hn::IfThenElse(hn::RebindMask(du, hn::Gt(signed_magnitude, hn::Set(di, 0x7f800000))),
                          nan, half);
    return hn::BitCast(di, hn::Or(half, sign));
  }

  template <class D>
  static HWY_INLINE hn::VFromD<D> widen(D d, hn::VFromD<hn::RebindToSigned<D>> code) {
    const hn::RebindToUnsigned<D> du;
    const hn::RebindToSigned<D> di;
    const auto half = hn::BitCast(du, code);
    const auto magnitude = hn::And(half, hn::Set(du, 0x7fffu));
    const auto sign = hn::ShiftLeft<16>(hn::And(half, hn::Set(du, 0x8000u)));
    const auto signed_magnitude = hn::BitCast(di, magnitude);
    const auto moved = hn::Add(hn::ShiftLeft<13>(magnitude), hn::Set(du, 112u << 23));
    const auto special = hn::Add(moved, hn::Set(du, 112u << 23));
    const auto subnormal = hn::BitCast(
        du, hn::Mul(hn::ConvertTo(d, signed_magnitude), hn::Set(d, 5.9604644775390625e-8f)));
    auto bits = hn::IfThenElse(hn::RebindMask(du, hn::Gt(signed_magnitude, hn::Set(di, 0x7bff))),
                               special, moved);
    bits = hn::IfThenElse(hn::RebindMask(du, hn::Lt(signed_magnitude, hn::Set(di, 0x400))),
                          subnormal, bits);
    return hn::BitCast(d, hn::Or(bits, sign));
  }
};

struct BFloat {
  template <class D>
  static HWY_INLINE hn::VFromD<hn::RebindToSigned<D>> narrow(D, hn::VFromD<D> value) {
    const hn::RebindToUnsigned<D> du;
    const hn::RebindToSigned<D> di;
    const auto bits = hn::BitCast(du, value);
    const auto odd = hn::And(hn::ShiftRight<16>(bits), hn::Set(du, 1u));
    const auto rounded = hn::ShiftRight<16>(hn::Add(hn::Add(bits, hn::Set(du, 0x7fffu)), odd));
    const auto quiet = hn::Or(hn::ShiftRight<16>(bits), hn::Set(du, 0x40u));
    const auto magnitude = hn::BitCast(di, hn::And(bits, hn::Set(du, 0x7fffffffu)));
    const auto is_nan = hn::RebindMask(du, hn::Gt(magnitude, hn::Set(di, 0x7f800000)));
    return hn::BitCast(di, hn::IfThenElse(is_nan, quiet, rounded));
  }

  template <class D>
  static HWY_INLINE hn::VFromD<D> widen(D d, hn::VFromD<hn::RebindToSigned<D>> code) {
    return hn::BitCast(d, hn::ShiftLeft<16>(code));
  }
};

template <class Type>
HWY_INLINE void narrow_all(const float* in, std::uint16_t* out, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<std::uint16_t, decltype(d)> d16;
    hn::StoreU(hn::DemoteTo(d16, Type::narrow(d, hn::LoadU(d, in + i))), d16, out + i);
  });
}

template <class Type>
HWY_INLINE void widen_all(const std::uint16_t* in, float* out, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const hn::Rebind<std::uint16_t, decltype(d)> d16;
    hn::StoreU(Type::widen(d, hn::PromoteTo(di, hn::LoadU(d16, in + i))), d, out + i);
  });
}

template <class Type>
HWY_INLINE void narrow_sums(const float* a, float factor, const float* b, std::uint16_t* out,
                            float* rest, std::size_t count, bool past_cache) {
  const auto rest_of = [=](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<std::uint16_t, decltype(d)> d16;
    const auto product = hn::Mul(hn::Set(d, factor), hn::LoadU(d, b + i));
    const auto sum = hn::Add(hn::LoadU(d, a + i), product);
    const auto code = Type::narrow(d, sum);
    hn::StoreU(hn::DemoteTo(d16, code), d16, out + i);
    return finite_or_zero(d, hn::Sub(sum, Type::widen(d, code)));
  };
  store_vectors(rest_of, rest, count, past_cache);
}

// From AVX2 on the processor's own casts give the same bits, but for widening a signalling NaN.
#undef TERSUM_HAS_HALF_CASTS
#if HWY_ARCH_X86 && HWY_TARGET <= HWY_AVX2 && !defined(HWY_DISABLE_F16C)
#define TERSUM_HAS_HALF_CASTS
#endif

void float_to_half(const float* in, std::uint16_t* out, std::size_t count) {
  std::size_t i = 0;
#ifdef TERSUM_HAS_HALF_CASTS
  const hn::CappedTag<float, 8> d;
  const hn::Rebind<hwy::float16_t, decltype(d)> half;
  const hn::Rebind<std::uint16_t, decltype(d)> d16;
  for (; i + 8 <= count; i += 8)
    hn::StoreU(hn::BitCast(d16, hn::DemoteTo(half, hn::LoadU(d, in + i))), d16, out + i);
#endif
  narrow_all<Half>(in + i, out + i, count - i);
}
void half_to_float(const std::uint16_t* in, float* out, std::size_t count) {
  std::size_t i = 0;
#ifdef TERSUM_HAS_HALF_CASTS
  const hn::CappedTag<float, 8> d;
  const hn::Rebind<hwy::float16_t, decltype(d)> half;
  const hn::Rebind<std::uint16_t, decltype(d)> d16;
  for (const auto special = hn::Set(d16, 0x7c00); i + 8 <= count; i += 8) {
    const auto codes = hn::LoadU(d16, in + i);
    if (!hn::AllFalse(d16, hn::Eq(hn::And(codes, special), special))) break;
    hn::StoreU(hn::PromoteTo(d, hn::BitCast(half, codes)), d, out + i);
  }
#endif
  widen_all<Half>(in + i, out + i, count - i);
}
void sums_to_half(const float* a, float factor, const float* b, std::uint16_t* out, float* rest,
                  std::size_t count, bool past_cache) {
#ifdef TERSUM_HAS_HALF_CASTS
  const auto rest_of = [=](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<hwy::float16_t, decltype(d)> half;
    const hn::Rebind<std::uint16_t, decltype(d)> d16;
    const auto product = hn::Mul(hn::Set(d, factor), hn::LoadU(d, b + i));
    const auto sum = hn::Add(hn::LoadU(d, a + i), product);
    const auto code = hn::DemoteTo(half, sum);
    hn::StoreU(hn::BitCast(d16, code), d16, out + i);
    return finite_or_zero(d, hn::Sub(sum, hn::PromoteTo(d, code)));
  };
  store_vectors(rest_of, rest, count, past_cache);
#else
  narrow_sums<Half>(a, factor, b, out, rest, count, past_cache);
#endif
}
void float_to_bfloat(const float* in, std::uint16_t* out, std::size_t count) {
  narrow_all<BFloat>(in, out, count);
}
void bfloat_to_float(const std::uint16_t* in, float* out, std::size_t count) {
  widen_all<BFloat>(in, out, count);
}
void sums_to_bfloat(const float* a, float factor, const float* b, std::uint16_t* out, float* rest,
                    std::size_t count, bool past_cache) {
  narrow_sums<BFloat>(a, factor, b, out, rest, count, past_cache);
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors {
namespace {

HWY_EXPORT(float_to_half);
HWY_EXPORT(half_to_float);
HWY_EXPORT(sums_to_half);
HWY_EXPORT(float_to_bfloat);
HWY_EXPORT(bfloat_to_float);
HWY_EXPORT(sums_to_bfloat);

[[noreturn]] void refuse(DType dtype) {
  throw Error(Code::InvalidArgument,
              "no conversion between fp32 and " + std::string(to_string(dtype)) +
                  "; compression takes fp16, bf16, fp32 and fp64 gradients only");
}

// fp64 is read and written through memcpy: it is the rare case, and its buffer may be unaligned.
void double_to_float(const void* in, float* out, std::size_t count) {
  const char* bytes = static_cast<const char*>(in);
  for (std::size_t i = 0; i < count; ++i) {
    double value;
    std::memcpy(&value, bytes + i * sizeof value, sizeof value);
    out[i] = static_cast<float>(value);
  }
}

void float_to_double(const float* in, void* out, std::size_t count) {
  char* bytes = static_cast<char*>(out);
  for (std::size_t i = 0; i < count; ++i) {
    const double value = in[i];
    std::memcpy(bytes + i * sizeof value, &value, sizeof value);
  }
}

}  // namespace

void to_float(DType dtype, const void* in, float* out, std::size_t count) {
  if (count == 0) return;
  switch (dtype) {
    case DType::Float16:
      return HWY_DYNAMIC_DISPATCH(half_to_float)(static_cast<const std::uint16_t*>(in), out, count);
    case DType::BFloat16:
      return HWY_DYNAMIC_DISPATCH(bfloat_to_float)(static_cast<const std::uint16_t*>(in), out,
                                                   count);
    case DType::Float32:
      if (in != out) std::memcpy(out, in, count * sizeof(float));
      return;
    case DType::Float64:
      return double_to_float(in, out, count);
    default:
      refuse(dtype);
  }
}

void from_float(const float* in, DType dtype, void* out, std::size_t count) {
  if (count == 0) return;
  switch (dtype) {
    case DType::Float16:
      return HWY_DYNAMIC_DISPATCH(float_to_half)(in, static_cast<std::uint16_t*>(out), count);
    case DType::BFloat16:
      return HWY_DYNAMIC_DISPATCH(float_to_bfloat)(in, static_cast<std::uint16_t*>(out), count);
    case DType::Float32:
      if (in != out) std::memcpy(out, in, count * sizeof(float));
      return;
    case DType::Float64:
      return float_to_double(in, out, count);
    default:
      refuse(dtype);
  }
}

void sum_from_float(const float* a, float factor, const float* b, DType dtype, void* out,
                    float* rest, std::size_t count, bool past_cache) {
  auto* const codes = static_cast<std::uint16_t*>(out);
  if (dtype == DType::Float16) {
    HWY_DYNAMIC_DISPATCH(sums_to_half)(a, factor, b, codes, rest, count, past_cache);
  } else if (dtype == DType::BFloat16) {
    HWY_DYNAMIC_DISPATCH(sums_to_bfloat)(a, factor, b, codes, rest, count, past_cache);
  } else {
    refuse(dtype);
  }
}

bool all_finite(DType dtype, const void* in, std::size_t count) noexcept {
  const auto below = [&]<class Bits>(Bits infinity) {  // magnitude bits are ordered as floats are
    const char* bytes = static_cast<const char*>(in);
    bool finite = true;
    for (std::size_t i = 0; i < count; ++i) {
      Bits value;
      std::memcpy(&value, bytes + i * sizeof value, sizeof value);
      finite &= (value & infinity) != infinity;
    }
    return finite;
  };
  switch (dtype) {
    case DType::Float16:
      return below(std::uint16_t{0x7c00});
    case DType::BFloat16:
      return below(std::uint16_t{0x7f80});
    case DType::Float32:
      return kernels::max_magnitude(static_cast<const float*>(in), count) < 0x7f800000u;
    case DType::Float64:
      return below(std::uint64_t{0x7ff0000000000000});
    default:
      return true;
  }
}

}  // namespace tersum::compressors
#endif  // HWY_ONCE
