// qint: blocks of small signed integers with a common scale.
//
// Operator   L = 2^(bits-1) - 1, s = max|x| of the block, y = x / s * L (in this order, fp32);
//            nearest:    q = y rounded to nearest even
//            stochastic: q = floor(y + (r + 1/2) / 2^16), r the 16-bit draw of the element
//            C(x) = (q * (1 / L)) * s, rounded after each product. The largest |x| is exact.
//            A block of zeros decodes to zeros; a block with an infinity or a NaN decodes to NaN.
// Source     QSGD with the maximum norm and fixed-width codes: Alistarh et al., NeurIPS 2017 (arXiv
//            1610.02132), section 3; blocks as in CGX, Markov et al. (arXiv 2111.08617).
// Deviation  the draws have 16 bits, so the expectation is exact to 2^-17 of a level.
// Wire       byte 0            PayloadHeader (16 bytes), flags = bits
//            byte 16           B = ceil(count / block) scales, fp32; NaN: poisoned block
//            byte 16 + 4 B     codes, two's complement of `bits` bits, little-endian bit order;
//                              every block starts at a byte; unused bits of the last byte are 0.
//                              -2^(bits-1) is never written, and decodes by the same formula
// Size       16 + 4 B + ceil(count * bits / 8); fixed
// Bias       nearest: contractive, every |C(x)_i - x_i| <= min(|x_i|, s / (2 L)) up to rounding.
//            stochastic: unbiased, variance (s / L)^2 f (1 - f) with f the fraction of y
// Exchange   recompress
#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/block_method.hpp"
#include "compressors/recipe.hpp"

namespace tersum::compressors {
namespace {

class QInt final : public BlockMethod, public HasRecipe {
 public:
  QInt(int bits, std::size_t block, bool stochastic)
      : BlockMethod({.name = "qint",
                     .wire_id = wire_id::kQInt,
                     .wire_version = 1,
                     .bias = stochastic ? Bias::Unbiased : Bias::Contractive,
                     .aggregation = Aggregation::Recompress,
                     .block_count = block,
                     .fixed_size = true,
                     .randomised = stochastic,
                     .sparse = false,
                     .payload_dtype = DType::Float32,
                     .feeds_back = !stochastic || bits > 2},
                    "qint:bits=" + std::to_string(bits) + ",block=" + std::to_string(block) +
                        ",rounding=" + (stochastic ? "stochastic" : "nearest"),
                    {block, static_cast<std::size_t>(bits)}, static_cast<std::uint8_t>(bits)),
        levels_((1 << (bits - 1)) - 1) {}

  void describe(Recipe& recipe) const override {
    recipe.bits = static_cast<unsigned>(layout().bits);
  }

 private:
  void quantise(const float* x, float scale, const std::uint16_t* draws, std::int8_t* codes,
                std::size_t count, const kernels::Rest& rest) const override {
    kernels::quantise(x, scale, levels_, draws, codes, count, rest);
  }
  void dequantise(const std::int8_t* codes, float scale, float* out,
                  std::size_t count) const override {
    kernels::dequantise(codes, scale, levels_, out, count);
  }
  void dequantise_packed(const std::byte* packed, float scale, float* out,
                         std::size_t count) const override {
    if (layout().bits == 4) return kernels::dequantise_nibbles(packed, scale, out, count);
    BlockMethod::dequantise_packed(packed, scale, out, count);
  }

  int levels_;
};

}  // namespace

std::shared_ptr<const Compressor> make_qint(SpecParameters& parameters) {
  const auto bits = static_cast<int>(parameters.get_integer("bits", 4, 2, 8));
  const std::size_t block = get_block(parameters);
  const bool stochastic =
      parameters.get_choice("rounding", "nearest", {"nearest", "stochastic"}) == "stochastic";
  return std::make_shared<QInt>(bits, block, stochastic);
}

}  // namespace tersum::compressors
