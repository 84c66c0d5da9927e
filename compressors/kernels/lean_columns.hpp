// The scales of the columns of `lean`, with the same bits on every instruction set.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "compressors/wire/lean_format.hpp"

namespace tersum::compressors::kernels {

/// Writes the scales of tile number `tile`, whose elements are `input`, into `body`.
void measure_columns(std::span<const float> input, const lean::Layout& layout, std::size_t tile,
                     std::byte* body);

/// Holds the scales of one tile as numbers, or their inverses.
class ColumnFactors {
 public:
  /// Reads those of tile number `tile` from `body`. Any bytes are valid.
  void read(const std::byte* body, const lean::Layout& layout, std::size_t tile, bool inverts);

  /// The first of them are repeated behind the last, so that a block can begin in any column.
  const float* data() const noexcept { return factors_.data(); }

 private:
  std::vector<float> factors_;
};

}  // namespace tersum::compressors::kernels
