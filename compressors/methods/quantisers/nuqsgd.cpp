// nuqsgd: powers of two times the norm of a block, chosen at random between neighbours.
//
// Operator   N = ||x||_2 of the block, L = 2^(bits-1) - 1, levels 0, 2^(1-L), ..., 1/4, 1/2, 1; y =
//            |x| / N is rounded to one of its two neighbours by the element's 16-bit draw, so that
//            the mean is right; C(x) = that times N, with the sign of x. A block of zeros decodes
//            to zeros, one with an infinity or a NaN to NaN. ||x||_2: norm_of() in
//            block_method.cpp.
// Source     Ramezani-Kebrya et al., "NUQSGD: provably communication-efficient data-parallel SGD
//            via nonuniform quantization", JMLR 2021 (arXiv 1908.06077); the same as natural
//            dithering, Horvath et al. (arXiv 1905.10988), section 3.
// Deviation  the draws have 16 bits, so the expectation is exact to 2^-17 of a level.
// Wire       byte 0            PayloadHeader (16 bytes), flags = bits
//            byte 16           B = ceil(count / block) scales N, fp32; NaN: poisoned block
//            byte 16 + 4 B     codes of `bits` bits, first code in the lowest bits: the number of
//                              the level, 0 ... L, and the sign above it; every block starts at a
//                              byte
// Size       16 + 4 B + ceil(count * bits / 8); fixed
// Bias       unbiased, variance N^2 (b - y) (y - a) between levels a and b: at most x^2 / 8, and
//            for y < 2^(1-L) at most N^2 4^-L
// Exchange   recompress
#include "compressors/methods.hpp"
#include "compressors/methods/quantisers/small_float_method.hpp"
#include "compressors/recipe.hpp"

namespace tersum::compressors {
namespace {

constexpr int smallest_exponent(int bits) {
  return 2 - (1 << (bits - 1));
}

// Largest ||C(x) - x||^2 / ||x||^2 on average.
constexpr double variance(int bits, std::size_t block) {
  const double smallest = 1.0 / static_cast<double>(1u << -smallest_exponent(bits));
  return 0.125 + static_cast<double>(block) * smallest * smallest / 4;
}

class Nuqsgd final : public SmallFloatMethod, public HasRecipe {
 public:
  Nuqsgd(int bits, std::size_t block)
      : SmallFloatMethod({.name = "nuqsgd",
                          .wire_id = wire_id::kNuqsgd,
                          .wire_version = 1,
                          .bias = Bias::Unbiased,
                          .aggregation = Aggregation::Recompress,
                          .block_count = block,
                          .fixed_size = true,
                          .randomised = true,
                          .sparse = false,
                          .payload_dtype = DType::Float32,
                          .feeds_back = variance(bits, block) < 1},
                         "nuqsgd:bits=" + std::to_string(bits) + ",block=" + std::to_string(block),
                         {block, static_cast<std::size_t>(bits)}, static_cast<std::uint8_t>(bits),
                         {bits, 0, smallest_exponent(bits), 1.0f}, 1.0f) {}

  void describe(Recipe& recipe) const override {
    recipe.bits = static_cast<unsigned>(layout().bits);
  }

 private:
  float scale_of(std::span<const float> block, float largest) const override {
    return norm_of(block, largest);
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_nuqsgd(SpecParameters& parameters) {
  const auto bits = static_cast<int>(parameters.get_integer("bits", 4, 2, 6));
  return std::make_shared<Nuqsgd>(bits, get_block(parameters));
}

}  // namespace tersum::compressors
