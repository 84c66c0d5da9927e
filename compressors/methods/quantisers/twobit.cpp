// twobit: four evenly spaced levels, none of them 0, fitted to each block.
//
// Operator   C(x)_i = u or 3 u with the sign bit of x_i: 3 u where |x_i| > 2 u. So the levels are
//            +-0.5 and +-1.5 steps of 2 u. With l_i = 3 where |x_i| is above the block's root mean
//            square, and 1 elsewhere, u = sum(l |x|) / sum(l^2): the least squares fit to these levels.
//            It is rounded to bfloat16 (nearest even), and is at most kLargestTwoBitUnit. The sums are
//            fp32 in the shape of kernels::absolute_sum, of |x| times a power of two that brings the
//            largest near 1. A block of zeros, or with u <= 2^-134, decodes to zeros; a block with an
//            infinity or a NaN decodes to NaN.
// Source     one step of Lloyd's method (IEEE Trans. Inf. Theory 28, 1982) from the step that is best
//            for normal numbers; 2 bits for the changes of many steps as in MuLoCo (arXiv 2505.23725).
// Wire       byte 0          PayloadHeader (16 bytes), flags 0
//            byte 16         B = ceil(count / block) numbers u, bfloat16; NaN: poisoned block
//            byte 16 + 2 B   codes q of 2 bits, two's complement, first element in the lowest bits,
//                            for (2 q + 1) u; unused bits of the last byte are 0
// Size       16 + 2 B + ceil(count / 4); fixed
// Bias       contractive: ||C(x) - x||^2 <= ||x||^2 - sum(l |x|)^2 / sum(l^2) in a block, up to the
//            rounding of u, so delta >= 9 / (n + 8); it is 0.886 for normal numbers in blocks of 64
// Exchange   recompress
#include <bit>
#include <cmath>

#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/block_method.hpp"

namespace tersum::compressors {
namespace {

class TwoBit final : public BlockMethod {
 public:
  explicit TwoBit(std::size_t block)
      : BlockMethod({.name = "twobit",
                     .wire_id = wire_id::kTwoBit,
                     .wire_version = 1,
                     .bias = Bias::Contractive,
                     .aggregation = Aggregation::Recompress,
                     .block_count = block},
                    "twobit:block=" + std::to_string(block), {block, 2, ScaleFormat::BFloat16}) {}

 private:
  float scale_of(std::span<const float> block, float largest) const override {
    const auto factor =
        std::bit_cast<float>(normalising_bits(std::bit_cast<std::uint32_t>(largest)));
    const float squares = kernels::squared_sum(block.data(), factor, block.size());
    const float border = std::sqrt(squares / static_cast<float>(block.size()));
    const float fit = kernels::fit_four_levels(block.data(), factor, border, block.size());
    return std::bit_cast<float>(two_bit_unit(std::bit_cast<std::uint32_t>(fit / factor)));
  }
  void quantise(const float* x, float unit, const std::uint16_t* /*draws*/, std::int8_t* codes,
                std::size_t count, const kernels::Rest& rest) const override {
    kernels::quantise_four_levels(x, unit, codes, count, rest);
  }
  void dequantise(const std::int8_t* codes, float unit, float* out,
                  std::size_t count) const override {
    kernels::dequantise_four_levels(codes, unit, out, count);
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_twobit(SpecParameters& parameters) {
  return std::make_shared<TwoBit>(get_block(parameters, 64));
}

}  // namespace tersum::compressors
