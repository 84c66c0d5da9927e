#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/streams.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <cstring>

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

void sum_terms(const std::byte* const* terms, std::size_t number, float divisor, float* out,
               std::size_t count, float* backup) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const auto term = [&](std::size_t t) HWY_ATTR {
      const float* const at = reinterpret_cast<const float*>(terms[t]) + i;
      hwy::Prefetch(at + kAheadBytes / sizeof(float));
      return hn::LoadU(d, at);
    };
    auto sum = term(0);
    for (std::size_t t = 1; t < number; ++t) sum = hn::Add(sum, term(t));
    if (backup != nullptr) {
      const auto old = hn::LoadU(d, out + i);
      hn::Lanes(d) > 1 ? hn::Stream(old, d, backup + i) : hn::StoreU(old, d, backup + i);
    }
    hn::StoreU(divisor == 1 ? sum : hn::Div(sum, hn::Set(d, divisor)), d, out + i);
  });
  if (backup != nullptr) hwy::FlushStream();
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(stream_bytes);
HWY_EXPORT(sum_terms);
}  // namespace

void copy_past_cache(const std::byte* from, std::byte* to, std::size_t bytes) noexcept {
  if (bytes == 0) return;
  const auto* const in = reinterpret_cast<const std::uint8_t*>(from);
  HWY_DYNAMIC_DISPATCH(stream_bytes)(in, reinterpret_cast<std::uint8_t*>(to), bytes);
}

void sum_floats(std::span<const std::byte* const> terms, float divisor, float* out,
                std::size_t count, float* backup) noexcept {
  HWY_DYNAMIC_DISPATCH(sum_terms)(terms.data(), terms.size(), divisor, out, count, backup);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
