// Base of the methods whose codes are small floating-point numbers.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

#include "compressors/kernels/small_floats.hpp"
#include "compressors/methods/block_method.hpp"

namespace tersum::compressors {

class SmallFloatMethod : public BlockMethod {
 protected:
  /// A code stands for its number / top * the scale of its block.
  SmallFloatMethod(CompressorTraits traits, std::string spec, BlockLayout layout,
                   std::uint8_t flags, const SmallFloat& format, float top)
      : BlockMethod(traits, std::move(spec), layout, flags), format_(format), top_(top) {}

  const SmallFloat& format() const noexcept { return format_; }

 private:
  void quantise(const float* x, float scale, const std::uint16_t* draws, std::int8_t* codes,
                std::size_t count, const kernels::Rest& rest) const final {
    kernels::to_small_floats(format_, x, scale, top_, draws, codes, count, rest);
  }
  void dequantise(const std::int8_t* codes, float scale, float* out,
                  std::size_t count) const final {
    kernels::from_small_floats(format_, codes, scale, top_, out, count);
  }

  const SmallFloat format_;
  const float top_;
};

}  // namespace tersum::compressors
