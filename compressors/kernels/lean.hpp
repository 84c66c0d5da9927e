// The blocks of `lean`, encoded and decoded with the same bits on every instruction set.
#pragma once

#include <cstddef>
#include <span>

#include "compressors/wire/lean_format.hpp"

namespace tersum::compressors::kernels {

/// Some blocks of a payload that lie in one tile. Only the payload's last block may be short.
struct LeanRun {
  lean::Layout layout;
  lean::Seed seed;
  /// The element of the payload with which they begin.
  std::size_t first;
  /// ColumnFactors::data() of their tile, or null without columns.
  const float* factors;
};

/// Writes the codes and the metadata of `input` into the payload's body.
void encode_lean(std::span<const float> input, const LeanRun& run, std::byte* body);

/// The way back, to `output` or with `adds` onto it. Any bytes are a valid body.
void decode_lean(const std::byte* body, const LeanRun& run, std::span<float> output, bool adds);

/// The same two for 1 and 2 bits.
void encode_narrow_lean(std::span<const float> input, const LeanRun& run, std::byte* body);
void decode_narrow_lean(const std::byte* body, const LeanRun& run, std::span<float> output,
                        bool adds);

}  // namespace tersum::compressors::kernels
