// terngrad: -1, 0 or 1 times a scale that all ranks share.
//
// Operator   Each rank clips its gradient g to c standard deviations. s is the largest magnitude of
//            all ranks. An element becomes s sgn(g) with probability |g| / s, else 0.
// Source     Wen et al., "TernGrad: ternary gradients to reduce communication in distributed deep
//            learning", NeurIPS 2017 (arXiv 1705.07878): layer-wise ternarizing, scaler sharing
//            (section 3.1) and gradient clipping (section 3.3), c = 2.5.
// Rounds     1. maximum of one fp32     2. to the owners of shares: 2 bits an element (0, 1, -1 in
//            two's complement)     3. from them to all: the sum of the codes plus the number of
//            ranks N, ceil(log2(2 N + 1)) bits an element, first one in the lowest bits
// Bias       unbiased with clip=0; neither otherwise
#include <algorithm>
#include <array>
#include <cmath>
#include <limits>

#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/rounds/code_sums.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/rounds/moments.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

class TernGrad final : public RoundsMethod, public HasRecipe {
 public:
  explicit TernGrad(double clip)
      : RoundsMethod({.name = "terngrad",
                      .wire_id = wire_id::kTernGrad,
                      .bias = clip > 0 ? Bias::Neither : Bias::Unbiased,
                      .randomised = true,
                      .feeds_back = false},
                     "terngrad:clip=" + number_text(clip)),
        clip_(clip) {}

  Rounds exchange(Contribution part) const override {
    const std::size_t count = part.input.size();
    float scale = largest_magnitude(part.input);
    if (clip_ > 0 && std::isfinite(scale))
      scale = std::min(scale, static_cast<float>(clip_ * deviation(part.input)));
    const float limit = scale;
    co_yield Reduce(std::span(&scale, 1), ReduceOp::Max);
    if (!(scale >= limit))
      refuse_payload(traits(), "the maximum of all ranks is below that of one");
    if (!std::isfinite(scale)) {
      std::ranges::fill(part.sum, std::numeric_limits<float>::quiet_NaN());
      co_return;
    }
    std::vector<std::int8_t> codes(count);
    if (scale > 0) ternarise(part, limit, scale, codes);
    std::vector<std::int32_t> sums(count);
    constexpr std::array<std::int16_t, 4> kValues = {0, 1, CodeSums::kNone, -1};
    CodeSums codec(2, kValues, part.ranks, codes, sums, traits());
    for (Rounds rounds = reduce_by_owners(part, count, codec, traits()); rounds.next();)
      co_yield rounds.round();
    for (std::size_t i = 0; i < count; ++i) part.sum[i] = scale * static_cast<float>(sums[i]);
  }

  void describe(Recipe& recipe) const override { recipe.clip = clip_; }

 private:
  static void ternarise(const Contribution& part, float limit, float scale,
                        std::span<std::int8_t> codes) {
    const DrawStream stream = draw_stream(part.context, Purpose::Rounding);
    std::array<float, kChunk> clipped;
    std::array<std::uint16_t, kChunk> draws;
    for (std::size_t first = 0; first < codes.size(); first += kChunk) {
      const std::size_t size = std::min(kChunk, codes.size() - first);
      for (std::size_t i = 0; i < size; ++i)
        clipped[i] = std::clamp(part.input[first + i], -limit, limit);
      draw_16(stream, first, std::span(draws).first(size));
      kernels::quantise(clipped.data(), scale, 1, draws.data(), codes.data() + first, size);
    }
  }

  double clip_;
};

}  // namespace

std::shared_ptr<const Compressor> make_terngrad(SpecParameters& parameters) {
  return std::make_shared<TernGrad>(parameters.get_double("clip", 2.5, 0, 1000));
}

}  // namespace tersum::compressors
