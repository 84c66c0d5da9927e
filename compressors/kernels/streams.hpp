// Passes over tensors that are larger than the cache.
#pragma once

#include <cstddef>
#include <span>

namespace tersum::compressors::kernels {

/// memcpy() for bytes that will hardly be read again: they push nothing out of the cache.
void copy_past_cache(const std::byte* from, std::byte* to, std::size_t bytes) noexcept;

/// a[bytes] and b[bytes] change places.
void swap_bytes(std::byte* a, std::byte* b, std::size_t bytes) noexcept;

/// out[count] = (terms[0] + terms[1] + ...) / divisor, of fp32 and in this order. `out` may be a term.
void sum_floats(std::span<const std::byte* const> terms, float divisor, float* out,
                std::size_t count) noexcept;

}  // namespace tersum::compressors::kernels
