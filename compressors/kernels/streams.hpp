// Passes over tensors that are larger than the cache.
#pragma once

#include <cstddef>
#include <span>

namespace tersum::compressors::kernels {

/// memcpy() for bytes that will hardly be read again: they push nothing out of the cache.
void copy_past_cache(const std::byte* from, std::byte* to, std::size_t bytes) noexcept;

/// What else a pass writes; null for nothing.
struct Copies {
  float* of_result = nullptr;
  float* backup = nullptr;  ///< gets what `out` held
  bool past_cache = false;  ///< the backup, if it begins at a multiple of 64 bytes
};

/// out[count] = (terms[0] + terms[1] + ...) / divisor, of fp32 and in this order. `out` may be a term.
/// One term and the divisor 1 change no bit.
void sum_floats(std::span<const std::byte* const> terms, float divisor, float* out,
                std::size_t count, const Copies& copies = {}) noexcept;

}  // namespace tersum::compressors::kernels
