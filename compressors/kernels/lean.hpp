// The blocks of `lean`, encoded and decoded with the same bits on every instruction set.
#pragma once

#include <cstddef>
#include <span>

#include "compressors/wire/lean_format.hpp"

namespace tersum::compressors::kernels {

/// Writes the words and steps of `input`, which is the elements from `first` on of the payload whose
/// body is `body`. `first` is a multiple of the block; only the payload's last block may be short.
void encode_lean(std::span<const float> input, const lean::Layout& layout, lean::Seed seed,
                 std::size_t first, std::byte* body);

/// The way back. Any bytes are a valid body.
void decode_lean(const std::byte* body, const lean::Layout& layout, lean::Seed seed,
                 std::size_t first, std::span<float> output);

/// The same two for 1 and 2 bits.
void encode_narrow_lean(std::span<const float> input, const lean::Layout& layout, lean::Seed seed,
                        std::size_t first, std::byte* body);
void decode_narrow_lean(const std::byte* body, const lean::Layout& layout, lean::Seed seed,
                        std::size_t first, std::span<float> output);

}  // namespace tersum::compressors::kernels
