#include "transport/base/copy.hpp"

#include <algorithm>
#include <cstdint>

namespace tersum::transport {

#ifdef __x86_64__

bool prefers_fetching_ahead() noexcept {
  static const bool is_skylake = __builtin_cpu_is("skylake-avx512") ||
                                 __builtin_cpu_is("cascadelake") || __builtin_cpu_is("cooperlake");
  return is_skylake;
}

namespace {

/// Returns how many bytes it has copied: all but a part of the last cache line.
[[gnu::target("avx2,prfchw")]] std::size_t copy_lines(const std::byte* from, std::byte* to,
                                                      std::size_t bytes) noexcept {
  constexpr std::size_t kLine = 64, kAhead = 2048;
  using Half [[gnu::vector_size(kLine / 2), gnu::aligned(1), gnu::may_alias]] = char;
  std::size_t i = std::min(bytes, -reinterpret_cast<std::uintptr_t>(to) % kLine);
  std::copy_n(from, i, to);
  for (; i + kLine <= bytes; i += kLine) {
    __builtin_prefetch(from + i + kAhead);
    __builtin_prefetch(to + i + kAhead, 1);
    const Half* const line = reinterpret_cast<const Half*>(from + i);
    const Half low = line[0], high = line[1];
    reinterpret_cast<Half*>(to + i)[0] = low;
    reinterpret_cast<Half*>(to + i)[1] = high;
  }
  return i;
}

}  // namespace

void copy_cold(const std::byte* from, std::byte* to, std::size_t bytes) noexcept {
  const std::size_t done = prefers_fetching_ahead() ? copy_lines(from, to, bytes) : 0;
  std::copy_n(from + done, bytes - done, to + done);
}

#else

bool prefers_fetching_ahead() noexcept {
  return false;
}

void copy_cold(const std::byte* from, std::byte* to, std::size_t bytes) noexcept {
  std::copy_n(from, bytes, to);
}

#endif

}  // namespace tersum::transport
