#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/streams.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <cstring>
#include <utility>

#include "compressors/kernels/simd-inl.hpp"
#include "compressors/kernels/streams.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

// Processors fetch ahead by themselves, but not beyond a page.
constexpr std::size_t kAheadBytes = 2048;

void stream_bytes(const std::uint8_t* from, std::uint8_t* to, std::size_t bytes) {
  const hn::ScalableTag<std::uint8_t> d;
  const std::size_t lanes = hn::Lanes(d);
  std::size_t i = HWY_MIN(bytes, -reinterpret_cast<std::uintptr_t>(to) % lanes);
  std::memcpy(to, from, i);
  for (; i + lanes <= bytes; i += lanes) {
    hwy::Prefetch(from + i + kAheadBytes);
    hn::Stream(hn::LoadU(d, from + i), d, to + i);
  }
  std::memcpy(to + i, from + i, bytes - i);
  hwy::FlushStream();
}

void swap_vectors(std::uint8_t* a, std::uint8_t* b, std::size_t bytes) {
  const hn::ScalableTag<std::uint8_t> d;
  std::size_t i = 0;
  for (; i + hn::Lanes(d) <= bytes; i += hn::Lanes(d)) {
    hwy::Prefetch(a + i + kAheadBytes);
    hwy::Prefetch(b + i + kAheadBytes);
    const auto held = hn::LoadU(d, a + i);
    hn::StoreU(hn::LoadU(d, b + i), d, a + i);
    hn::StoreU(held, d, b + i);
  }
  for (; i < bytes; ++i) std::swap(a[i], b[i]);
}

void sum_terms(const std::byte* const* terms, std::size_t number, float divisor, float* out,
               std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const auto term = [&](std::size_t t) HWY_ATTR {
      const float* const at = reinterpret_cast<const float*>(terms[t]) + i;
      hwy::Prefetch(at + kAheadBytes / sizeof(float));
      return hn::LoadU(d, at);
    };
    auto sum = term(0);
    for (std::size_t t = 1; t < number; ++t) sum = hn::Add(sum, term(t));
    hn::StoreU(divisor == 1 ? sum : hn::Div(sum, hn::Set(d, divisor)), d, out + i);
  });
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(stream_bytes);
HWY_EXPORT(swap_vectors);
HWY_EXPORT(sum_terms);
}  // namespace

void copy_past_cache(const std::byte* from, std::byte* to, std::size_t bytes) noexcept {
  if (bytes == 0) return;
  const auto* const in = reinterpret_cast<const std::uint8_t*>(from);
  HWY_DYNAMIC_DISPATCH(stream_bytes)(in, reinterpret_cast<std::uint8_t*>(to), bytes);
}

void swap_bytes(std::byte* a, std::byte* b, std::size_t bytes) noexcept {
  auto* const first = reinterpret_cast<std::uint8_t*>(a);
  HWY_DYNAMIC_DISPATCH(swap_vectors)(first, reinterpret_cast<std::uint8_t*>(b), bytes);
}

void sum_floats(std::span<const std::byte* const> terms, float divisor, float* out,
                std::size_t count) noexcept {
  HWY_DYNAMIC_DISPATCH(sum_terms)(terms.data(), terms.size(), divisor, out, count);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
