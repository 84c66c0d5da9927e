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

// A line that another core has read is then taken from it at once, and not in a second step.
HWY_INLINE void fetch_to_write(const float* line) {
#if HWY_ARCH_X86_64  // compilers keep the instruction for newer targets than these; older ones ignore it
  asm("prefetchw (%0)" : : "r"(line));
#else
  __builtin_prefetch(line, 1);
#endif
}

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

template <std::size_t kTerms>  // 0: any number
HWY_FLATTEN void sum_of(const std::byte* const* all, std::size_t number, float divisor, float* out,
                        std::size_t count, const kernels::Copies copies) {
  constexpr std::size_t kAhead = kAheadBytes / sizeof(float);
  const std::byte* const few[] = {all[0], all[number - 1]};
  const bool changes = number > 1 || divisor != 1 || few[0] != reinterpret_cast<std::byte*>(out);
  const bool past_cache =
      copies.past_cache && reinterpret_cast<std::uintptr_t>(copies.backup) % 64 == 0;
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const auto term = [&](std::size_t t) HWY_ATTR {
      const float* const at = reinterpret_cast<const float*>(kTerms != 0 ? few[t] : all[t]) + i;
      hwy::Prefetch(at + kAhead);
      return hn::LoadU(d, at);
    };
    const auto store = [&](auto value, float* to) HWY_ATTR {
      fetch_to_write(to + i + kAhead);
      hn::StoreU(value, d, to + i);
    };
    auto sum = term(0);
    for (std::size_t t = 1; t < (kTerms != 0 ? kTerms : number); ++t) sum = hn::Add(sum, term(t));
    if (divisor != 1) sum = hn::Div(sum, hn::Set(d, divisor));
    if (copies.backup != nullptr && past_cache && hn::Lanes(d) > 1)
      hn::Stream(hn::LoadU(d, out + i), d, copies.backup + i);
    else if (copies.backup != nullptr)
      store(hn::LoadU(d, out + i), copies.backup);
    if (changes) hn::StoreU(sum, d, out + i);
    if (copies.of_result != nullptr) store(sum, copies.of_result);
  });
  if (past_cache) hwy::FlushStream();
}

void sum_terms(const std::byte* const* terms, std::size_t number, float divisor, float* out,
               std::size_t count, const kernels::Copies& copies) {
  (number == 1   ? sum_of<1>
   : number == 2 ? sum_of<2>
                 : sum_of<0>)(terms, number, divisor, out, count, copies);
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
                std::size_t count, const Copies& copies) noexcept {
  HWY_DYNAMIC_DISPATCH(sum_terms)(terms.data(), terms.size(), divisor, out, count, copies);
}

}  // namespace tersum::compressors::kernels
#endif  // HWY_ONCE
