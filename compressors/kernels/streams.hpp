// Passes over tensors that are larger than the cache.
#pragma once

#include <cstddef>
#include <span>

namespace tersum::compressors::kernels {

/// memcpy() for bytes that will hardly be read again: they push nothing out of the cache.
void copy_past_cache(const std::byte* from, std::byte* to, std::size_t bytes) noexcept;

/// out[count] = (terms[0] + terms[1] + ...) / divisor, of fp32 and in this order. `out` may be a term.
/// `backup`, unless null, gets what `out` held, past the cache. It begins at a multiple of 64 bytes.
void sum_floats(std::span<const std::byte* const> terms, float divisor, float* out,
                std::size_t count, float* backup) noexcept;

}  // namespace tersum::compressors::kernels
