// Decodes wire version 1 of `lean`, which the logs of parameter servers store.
#pragma once

#include <cstddef>
#include <span>

#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// Returns whether the header of `payload` has wire version 1.
bool is_lean_v1(std::span<const std::byte> payload) noexcept;

/// Decodes such a payload of 3, 4 or 8 bits. Servers never use column scales, so it has none.
/// Throws Error Protocol if the header does not match.
void decode_lean_v1(CompressorTraits traits, int bits, std::span<const std::byte> payload,
                    std::span<float> output);

}  // namespace tersum::compressors
