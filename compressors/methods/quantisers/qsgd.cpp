// qsgd: s levels of the norm of a block, chosen at random between neighbours.
//
// Operator   N = ||x||_2 (norm=l2) or max|x| (norm=max) of the block, y = x / N * s, q = floor(y +
//            (r + 1/2) / 2^16), r the 16-bit draw of the element; C(x) = (q * (1 / s)) * N, rounded
//            after each product. A block of zeros decodes to zeros, one with an infinity or a NaN
//            to NaN. ||x||_2: norm_of() in block_method.cpp.
// Source     Alistarh et al., "QSGD: communication-efficient SGD via gradient quantization and
//            encoding", NeurIPS 2017 (arXiv 1610.02132), section 3. The defaults are those of its
//            corollary 3.3: s = sqrt(block); they take about 3 bits an element.
// Deviation  the draws have 16 bits, so the expectation is exact to 2^-17 of a level.
// Wire       byte 0            PayloadHeader (16 bytes), flags = levels; 0x80 more: coded
//            byte 16           B = ceil(count / block) scales N, fp32; NaN: poisoned block
//            byte 16 + 4 B     codes q, two's complement of ceil(log2(2 s + 1)) bits, first code in
//                              the lowest bits; every block starts at a byte
//            coding=elias, where it saves bytes (flag 0x80):
//            byte 16           uint32 size of the body above
//            byte 20           the B scales
//            byte 20 + 4 B     for each element the omega code of |q| + 1, then a bit for the sign
//                              if q is not 0 (1: negative); padded with zeros to a byte
// Size       16 + 4 B + ceil(count * bits / 8); with coding=elias at most that
// Bias       unbiased, variance (N / s)^2 f (1 - f) with f the fraction of y; for norm=l2 at most
//            min(n / s^2, sqrt(n) / s) ||x||^2 in a block of n elements
// Exchange   recompress
#include "compressors/methods/quantisers/qsgd.hpp"

#include <bit>

#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/block_method.hpp"
#include "compressors/methods/quantisers/elias.hpp"
#include "compressors/recipe.hpp"

namespace tersum::compressors {
namespace {

class Qsgd final : public BlockMethod, public HasRecipe {
 public:
  Qsgd(std::string_view name, std::uint16_t id, const QsgdParameters& parameters)
      : BlockMethod({.name = name,
                     .wire_id = id,
                     .wire_version = 1,
                     .bias = Bias::Unbiased,
                     .aggregation = Aggregation::Recompress,
                     .block_count = parameters.block,
                     .fixed_size = true,
                     .randomised = true,
                     .sparse = false,
                     .payload_dtype = DType::Float32,
                     .feeds_back =
                         parameters.euclidean ? parameters.variance() < 1 : parameters.levels > 1},
                    std::string(name) + ":" + parameters.text(),
                    {parameters.block, static_cast<std::size_t>(std::bit_width(
                                           2u * static_cast<unsigned>(parameters.levels)))},
                    static_cast<std::uint8_t>(parameters.levels)),
        levels_(parameters.levels),
        euclidean_(parameters.euclidean) {}

  void describe(Recipe& recipe) const override {
    recipe.levels = static_cast<unsigned>(levels_);
    recipe.euclidean = euclidean_;
  }

 private:
  float scale_of(std::span<const float> block, float largest) const override {
    return euclidean_ ? norm_of(block, largest) : largest;
  }
  void quantise(const float* x, float scale, const std::uint16_t* draws, std::int8_t* codes,
                std::size_t count, const kernels::Rest& rest) const override {
    kernels::quantise(x, scale, levels_, draws, codes, count, rest);
  }
  void dequantise(const std::int8_t* codes, float scale, float* out,
                  std::size_t count) const override {
    kernels::dequantise(codes, scale, levels_, out, count);
  }

  int levels_;
  bool euclidean_;
};

}  // namespace

QsgdParameters::QsgdParameters(SpecParameters& parameters)
    : levels(static_cast<int>(parameters.get_integer("levels", 16, 1, 127))),
      euclidean(parameters.get_choice("norm", "l2", {"l2", "max"}) == "l2"),
      block(get_block(parameters, 256)),
      elias(parameters.get_choice("coding", "elias", {"elias", "fixed"}) == "elias") {}

std::string QsgdParameters::text() const {
  return "levels=" + std::to_string(levels) + ",norm=" + (euclidean ? "l2" : "max") +
         ",block=" + std::to_string(block) + ",coding=" + (elias ? "elias" : "fixed");
}

std::shared_ptr<const Compressor> make_qsgd_quantiser(std::string_view name, std::uint16_t wire_id,
                                                      const QsgdParameters& parameters) {
  auto quantiser = std::make_shared<Qsgd>(name, wire_id, parameters);
  if (!parameters.elias) return quantiser;
  auto code = elias_code(quantiser->layout(), parameters.levels);
  return with_body_code(std::move(quantiser), std::move(code));
}

std::shared_ptr<const Compressor> make_qsgd(SpecParameters& parameters) {
  return make_qsgd_quantiser("qsgd", wire_id::kQsgd, QsgdParameters(parameters));
}

}  // namespace tersum::compressors
