#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/arithmetic.cpp"
#include <hwy/cache_control.h>
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <algorithm>
#include <bit>
#include <cmath>

#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/simd-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

void add(const float* a, float factor, const float* b, float* out, std::size_t count) {
  // Long arrays come piece by piece, with other work in between: then the processor does not read ahead
  // by itself. Nothing happens where an array has ended.
  constexpr std::size_t kAhead = 256;
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    hwy::Prefetch(a + i + kAhead);
    hwy::Prefetch(b + i + kAhead);
    const auto product = hn::Mul(hn::Set(d, factor), hn::LoadU(d, b + i));
    hn::StoreU(hn::Add(hn::LoadU(d, a + i), product), d, out + i);
  });
}

void multiply(const float* x, float scale, float* out, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    hn::StoreU(hn::Mul(hn::Set(d, scale), hn::LoadU(d, x + i)), d, out + i);
  });
}

void zero_nonfinite(float* x, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    hn::StoreU(finite_or_zero(d, hn::LoadU(d, x + i)), d, x + i);
  });
}

void subtract_finite(const float* a, const float* b, float* out, std::size_t count,
                     bool past_cache) {
  const auto difference = [=](auto d, std::size_t i) HWY_ATTR {
    const auto value = hn::LoadU(d, a + i);
    return finite_or_zero(d, b == nullptr ? value : hn::Sub(value, hn::LoadU(d, b + i)));
  };
  store_vectors(difference, out, count, past_cache);
}

std::uint32_t max_magnitude(const float* x, std::size_t count) {
  // Magnitude bits are below 2^31 and ordered as the floats are, so the signed maximum will do.
  const hn::ScalableTag<float> d;
  const hn::RebindToSigned<decltype(d)> di;
  const std::size_t lanes = hn::Lanes(d);
  const auto mask = hn::Set(di, 0x7fffffff);
  auto largest = hn::Zero(di);
  std::size_t i = 0;
  for (; i + lanes <= count; i += lanes) {
    largest = hn::Max(largest, hn::And(hn::BitCast(di, hn::LoadU(d, x + i)), mask));
  }
  std::uint32_t result = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(di, largest)));
  for (; i < count; ++i) {
    const std::uint32_t magnitude = std::bit_cast<std::uint32_t>(x[i]) & 0x7fffffffu;
    result = magnitude > result ? magnitude : result;
  }
  return result;
}

std::uint32_t add_and_measure(const float* a, float factor, const float* b, float* out,
                              std::size_t count) {
  const hn::ScalableTag<float> d;
  const hn::RebindToSigned<decltype(d)> di;
  const std::size_t lanes = hn::Lanes(d);
  auto largest = hn::Zero(di);
  std::size_t i = 0;
  for (; i + lanes <= count; i += lanes) {
    const auto product = hn::Mul(hn::Set(d, factor), hn::LoadU(d, b + i));
    const auto sum = hn::Add(hn::LoadU(d, a + i), product);
    hn::StoreU(sum, d, out + i);
    largest = hn::Max(largest, hn::And(hn::BitCast(di, sum), hn::Set(di, 0x7fffffff)));
  }
  add(a + i, factor, b + i, out + i, count - i);
  const auto result = static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(di, largest)));
  return std::max(result, max_magnitude(out + i, count - i));
}

// Sum of term(d, i) over all elements. Two vectors of the 32 lanes at a time stay in registers; each
// lane adds in element order.
template <class Term>
HWY_INLINE float sum_in_lanes(std::size_t count, const Term& term) {
  const hn::CappedTag<float, 16> d;
  const hn::CappedTag<float, 1> one;
  const std::size_t lanes = hn::Lanes(d);
  HWY_ALIGN float sums[32] = {};
  std::size_t i = 0;
  for (std::size_t first = 0; first < 32; first += 2 * lanes) {
    auto low = hn::Zero(d);
    auto high = hn::Zero(d);
    for (i = 0; i + 32 <= count; i += 32) {
      low = hn::Add(low, term(d, i + first));
      high = hn::Add(high, term(d, i + first + lanes));
    }
    hn::Store(low, d, sums + first);
    hn::StoreU(high, d, sums + first + lanes);
  }
  for (std::size_t lane = 0; i + lane < count; ++lane) {
    sums[lane] += hn::GetLane(term(one, i + lane));
  }
  const hn::CappedTag<float, 4> four;
  for (std::size_t lane = 0; lane < 4; lane += hn::Lanes(four)) {
    const auto pair = [&](std::size_t at) HWY_ATTR {
      return hn::Add(hn::Load(four, sums + lane + at), hn::Load(four, sums + lane + at + 16));
    };
    hn::Store(hn::Add(hn::Add(pair(0), pair(8)), hn::Add(pair(4), pair(12))), four, sums + lane);
  }
  return (sums[0] + sums[2]) + (sums[1] + sums[3]);
}

float absolute_sum(const float* x, std::size_t count) {
  return sum_in_lanes(count,
                      [x](auto d, std::size_t i) HWY_ATTR { return hn::Abs(hn::LoadU(d, x + i)); });
}

float absolute_sum_of(bool negative, const float* x, std::size_t count) {
  const std::int32_t flip = negative ? INT32_MIN : 0;
  return sum_in_lanes(count, [x, flip](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> di;
    const auto bits = hn::Xor(hn::BitCast(di, hn::LoadU(d, x + i)), hn::Set(di, flip));
    return hn::BitCast(d, hn::Max(bits, hn::Zero(di)));
  });
}

void largest_of_runs(const float* x, std::size_t run, float* largest, std::size_t count) {
  const hn::CappedTag<float, 16> d;
  const std::size_t lanes = hn::Lanes(d);
  const auto of_run = [&](const float* part) HWY_ATTR {
    auto most = hn::Abs(hn::LoadU(d, part));
    for (std::size_t i = lanes; i < run; i += lanes)
      most = hn::Max(most, hn::Abs(hn::LoadU(d, part + i)));
    return most;
  };
  std::size_t first = 0;
#if HWY_TARGET != \
    HWY_SCALAR  // Two vectors become one of half as many lanes for each run, until that is one.
  for (; first + lanes * run <= count; first += lanes * run, largest += lanes) {
    hn::Vec<decltype(d)> most[16];
    for (std::size_t i = 0; i < lanes; ++i) most[i] = of_run(x + first + i * run);
    for (std::size_t left = lanes / 2; left > 0; left /= 2)
      for (std::size_t i = 0; i < left; ++i)
        most[i] = hn::Max(hn::ConcatEven(d, most[2 * i + 1], most[2 * i]),
                          hn::ConcatOdd(d, most[2 * i + 1], most[2 * i]));
    hn::StoreU(most[0], d, largest);
  }
#endif
  for (; first + run <= count; first += run)
    *largest++ = hn::GetLane(hn::MaxOfLanes(d, of_run(x + first)));
  if (first < count) *largest = std::bit_cast<float>(max_magnitude(x + first, count - first));
}

float dot(const float* a, const float* b, std::size_t count) {
  return sum_in_lanes(count, [a, b](auto d, std::size_t i) HWY_ATTR {
    return hn::Mul(hn::LoadU(d, a + i), hn::LoadU(d, b + i));
  });
}

float squared_sum(const float* x, float factor, std::size_t count) {
  return sum_in_lanes(count, [x, factor](auto d, std::size_t i) HWY_ATTR {
    const auto scaled = hn::Mul(hn::LoadU(d, x + i), hn::Set(d, factor));
    return hn::Mul(scaled, scaled);
  });
}

float fit_four_levels(const float* x, float factor, float border, std::size_t count) {
  const auto size = [x, factor](auto d, std::size_t i) HWY_ATTR {
    return hn::Mul(hn::Abs(hn::LoadU(d, x + i)), hn::Set(d, factor));
  };
  const auto level = [size, border](auto d, std::size_t i) HWY_ATTR {
    return hn::IfThenElse(hn::Gt(size(d, i), hn::Set(d, border)), hn::Set(d, 3), hn::Set(d, 1));
  };
  const auto with_size = [=](auto d, std::size_t i)
                             HWY_ATTR { return hn::Mul(level(d, i), size(d, i)); };
  const auto square = [=](auto d, std::size_t i)
                          HWY_ATTR { return hn::Mul(level(d, i), level(d, i)); };
  return sum_in_lanes(count, with_size) / sum_in_lanes(count, square);
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(add);
HWY_EXPORT(multiply);
HWY_EXPORT(zero_nonfinite);
HWY_EXPORT(subtract_finite);
HWY_EXPORT(max_magnitude);
HWY_EXPORT(add_and_measure);
HWY_EXPORT(absolute_sum);
HWY_EXPORT(absolute_sum_of);
HWY_EXPORT(largest_of_runs);
HWY_EXPORT(dot);
HWY_EXPORT(squared_sum);
HWY_EXPORT(fit_four_levels);
}  // namespace

void add(const float* a, float factor, const float* b, float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(add)(a, factor, b, out, count);
}

void multiply(const float* x, float scale, float* out, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(multiply)(x, scale, out, count);
}

void zero_nonfinite(float* x, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(zero_nonfinite)(x, count);
}

void subtract_finite(const float* a, const float* b, float* out, std::size_t count,
                     bool past_cache) {
  HWY_DYNAMIC_DISPATCH(subtract_finite)(a, b, out, count, past_cache);
}

void finish_past_cache() {
  hwy::FlushStream();
}

std::uint32_t max_magnitude(const float* x, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(max_magnitude)(x, count);
}

std::uint32_t add_and_measure(const float* a, float factor, const float* b, float* out,
                              std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(add_and_measure)(a, factor, b, out, count);
}

float absolute_sum(const float* x, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(absolute_sum)(x, count);
}

float absolute_sum_of(bool negative, const float* x, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(absolute_sum_of)(negative, x, count);
}

void largest_of_runs(const float* x, std::size_t run, float* largest, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(largest_of_runs)(x, run, largest, count);
}

float dot(const float* a, const float* b, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(dot)(a, b, count);
}

float squared_sum(const float* x, float factor, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(squared_sum)(x, factor, count);
}

float fit_four_levels(const float* x, float factor, float border, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(fit_four_levels)(x, factor, border, count);
}

}  // namespace tersum::compressors::kernels
#endif
