// intsgd: integers on a scale that follows the size of past results, so that no float travels.
//
// Operator   q = a g, rounded at random to one of the two integers around it, at most
//            (2^(bits - 1) - 1) / N in magnitude; C = sum(q) / a, with
//              a = sqrt(n) / sqrt(2 N r),   r = 0.9 r + 0.1 |C / N|^2  after each step
//            In the first step r is not known, and gradients are summed as they are.
// Source     Mishchenko et al., "IntSGD: adaptive floatless compression of stochastic gradients", ICLR
//            2022 (arXiv 2102.08374), algorithm 1. There r follows the last update over the learning
//            rate; that is C / N for SGD.
// Rounds     1. sum of n + 1 integers of `bits` bits. The last one counts ranks whose gradient has an
//            infinity or a NaN
// Bias       unbiased, but for elements that are cut off
#include <algorithm>
#include <cmath>
#include <limits>

#include "compressors/kernels/convert.hpp"
#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/rounds/moments.hpp"
#include "compressors/state/common_state.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

class IntSgd final : public RoundsMethod, public HasRecipe {
 public:
  explicit IntSgd(int bits)
      : RoundsMethod({.name = "intsgd",
                      .wire_id = wire_id::kIntSgd,
                      .bias = Bias::Neither,
                      .randomised = true,
                      .feeds_back = false},
                     "intsgd:bits=" + std::to_string(bits)),
        bits_(bits) {}

  std::unique_ptr<CompressorState> make_shaped_state(std::span<const std::size_t>) const override {
    return make_common_state(1);  // r
  }

  Rounds exchange(Contribution part) const override {
    const std::size_t count = part.input.size();
    StepBuffers& state = buffers(part, 1);
    const double size = *state.current(0, 0), ranks = part.ranks;
    if (size > 0) {
      const double scale = std::sqrt(static_cast<double>(count) / (2 * ranks * size));
      for (Rounds rounds = bits_ == 8 ? sum_as<std::int8_t>(part, scale)
                                      : sum_as<std::int32_t>(part, scale);
           rounds.next();)
        co_yield rounds.round();
    } else {
      std::ranges::copy(part.input, part.sum.begin());
      co_yield Reduce(part.sum);
    }
    const double latest = squared_norm(part.sum) / (ranks * ranks);
    if (!std::isfinite(latest)) co_return;
    *state.next(0, 0) = static_cast<float>(size > 0 ? 0.9 * size + 0.1 * latest : latest);
    state.mark_written(0, 1);
  }

  void describe(Recipe& recipe) const override { recipe.bits = static_cast<unsigned>(bits_); }

 private:
  template <class Integer>
  Rounds sum_as(Contribution part, double scale) const {
    const std::size_t count = part.input.size();
    const double most = std::numeric_limits<Integer>::max() / part.ranks;
    if (most < 1)
      throw Error(Code::Unsupported, spec() + ": sums of " + std::to_string(part.ranks) +
                                         " ranks do not fit 8 bits; take bits=32");
    std::vector<Integer> numbers(count + 1);
    const bool finite = all_finite(DType::Float32, part.input.data(), count);
    numbers[count] = finite ? 0 : 1;
    const DrawStream stream = draw_stream(part.context, Purpose::Rounding);
    std::vector<std::uint16_t> draws(std::min(count, kChunk));
    for (std::size_t first = 0; finite && first < count; first += kChunk) {
      const std::size_t size = std::min(kChunk, count - first);
      draw_16(stream, first, std::span(draws).first(size));
      for (std::size_t i = 0; i < size; ++i) {
        const double number = std::floor(scale * part.input[first + i] + (draws[i] + 0.5) / 65536);
        numbers[first + i] = static_cast<Integer>(std::clamp(number, -most, most));
      }
    }
    co_yield Reduce(std::span(numbers));
    for (std::size_t i = 0; i < count; ++i)
      part.sum[i] = numbers[count] != 0 ? std::numeric_limits<float>::quiet_NaN()
                                        : static_cast<float>(numbers[i] / scale);
  }

  int bits_;
};

}  // namespace

std::shared_ptr<const Compressor> make_intsgd(SpecParameters& parameters) {
  return std::make_shared<IntSgd>(parameters.get_choice("bits", "8", {"8", "32"}) == "8" ? 8 : 32);
}

}  // namespace tersum::compressors
