// fp8: 8-bit floating-point numbers with a scale per block.
//
// Operator   s = max|x| of the block, y = x / s * T (in this order, fp32), T the largest number of
//            the format: 448 for e4m3, 57344 for e5m2; q = y rounded to nearest even in the format,
//            subnormals included; C(x) = (q * (1 / T)) * s, rounded after each product. The largest
//            |x| is exact. A block of zeros decodes to zeros; one with an infinity or a NaN to NaN.
// Source     Micikevicius et al., "FP8 formats for deep learning" (arXiv 2209.05433); a scale for
//            each block in place of the whole tensor.
// Wire       byte 0          PayloadHeader (16 bytes), flags 0 for e4m3, 1 for e5m2
//            byte 16         B = ceil(count / block) scales, fp32; NaN: poisoned block
//            byte 16 + 4 B   count codes: sign, 4 or 5 exponent bits, 3 or 2 mantissa bits. Codes
//                            that stand for infinity or NaN in the format are never written, and
//                            decode as if it had more numbers
// Size       16 + 4 B + count; fixed
// Bias       contractive: relative error at most 2^-4 (e4m3), 2^-3 (e5m2) for normal numbers of the
//            format, no element is off by more than itself
// Exchange   recompress
#include "compressors/methods.hpp"
#include "compressors/methods/quantisers/small_float_method.hpp"
#include "compressors/recipe.hpp"

namespace tersum::compressors {
namespace {

class Fp8 final : public SmallFloatMethod, public HasRecipe {
 public:
  Fp8(const std::string& name, std::size_t block, const SmallFloat& format, std::uint8_t flags)
      : SmallFloatMethod({.name = "fp8",
                          .wire_id = wire_id::kFp8,
                          .wire_version = 1,
                          .bias = Bias::Contractive,
                          .aggregation = Aggregation::Recompress,
                          .block_count = block},
                         "fp8:format=" + name + ",block=" + std::to_string(block), {block, 8},
                         flags, format, format.largest) {}

  void describe(Recipe& recipe) const override {
    recipe.wide_range = format().largest == kE5M2.largest;
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_fp8(SpecParameters& parameters) {
  const std::string format = parameters.get_choice("format", "e4m3", {"e4m3", "e5m2"});
  const bool wide = format == "e5m2";
  return std::make_shared<Fp8>(format, get_block(parameters), wide ? kE5M2 : kE4M3, wide ? 1 : 0);
}

}  // namespace tersum::compressors
