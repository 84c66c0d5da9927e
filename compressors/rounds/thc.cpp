// thc: 4-bit codes of the rotated gradient, whose meanings are integers that can be added.
//
// Operator   Each block of 1024 elements (the last one: the next power of two) is multiplied by random
//            signs and by the Hadamard matrix over sqrt(1024), which makes its elements nearly normal.
//            l is the largest norm of all ranks, d the number of elements with those that fill up the
//            last block, and M = t l / sqrt(d), where |normal| > t has probability 1/32. Elements are
//            cut off at -M and M, and rounded at random, without bias, to one of 16 of the 31 points
//            -M + 2 M i / 30. Which 16 these are makes the variance for normal elements smallest.
// Source     Li et al., "THC: accelerating distributed deep learning using tensor homomorphic
//            compression", NSDI 2024 (arXiv 2302.08545), algorithm 3: b = 4, g = 30, p = 1/32.
// Rounds     1. maximum of one fp32     2. to the owners of shares: 4 bits an element     3. from them
//            to all: the sum of the i, ceil(log2(30 N + 1)) bits an element, first one in the lowest
//            bits
// Bias       unbiased, but for what is cut off; contractive on average. Use it with +ef
#include "compressors/rounds/thc.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <limits>

#include "compressors/methods.hpp"
#include "compressors/rounds/code_sums.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/rounds/moments.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

/// x times the Hadamard matrix over sqrt(its size), a power of two: its own inverse.
void rotate(std::span<float> x) {
  for (std::size_t half = 1; half < x.size(); half *= 2)
    for (std::size_t first = 0; first < x.size(); first += 2 * half)
      for (std::size_t i = first; i < first + half; ++i) {
        const float a = x[i], b = x[i + half];
        x[i] = a + b;
        x[i + half] = a - b;
      }
  const float factor = 1 / std::sqrt(static_cast<float>(x.size()));
  for (float& value : x) value *= factor;
}

class Thc final : public RoundsMethod {
 public:
  Thc()
      : RoundsMethod({.name = "thc",
                      .wire_id = wire_id::kThc,
                      .bias = Bias::Contractive,
                      .randomised = true},
                     "thc") {}

  Rounds exchange(Contribution part) const override {
    const std::size_t count = part.input.size(), all = thc::padded(count);
    auto norm = static_cast<float>(std::sqrt(squared_norm(part.input)));
    if (!std::isfinite(norm)) norm = HUGE_VALF;  // a maximum keeps it
    const float own = norm;
    co_yield Reduce(std::span(&norm, 1), ReduceOp::Max);
    if (!(norm >= own)) refuse_payload(traits(), "the maximum of all ranks is below that of one");
    if (!std::isfinite(norm) || norm == 0) {
      std::ranges::fill(part.sum, norm == 0 ? 0.0f : std::numeric_limits<float>::quiet_NaN());
      co_return;
    }
    const double limit = thc::kLimit * norm / std::sqrt(static_cast<double>(all));
    std::vector<float> values(all);
    std::ranges::copy(part.input, values.begin());
    turn(values, part.context, false);
    std::vector<std::int8_t> codes(all);
    round_to_points(values, limit, part.context, codes);
    if (!part.rest.empty()) {
      for (std::size_t i = 0; i < all; ++i)
        values[i] = value_of(thc::kPoints[code(codes[i])], 1, limit);
      turn(values, part.context, true);
      for (std::size_t i = 0; i < count; ++i) part.rest[i] -= values[i];
    }

    std::vector<std::int32_t> sums(all);
    CodeSums codec(4, thc::kPoints, part.ranks, codes, sums, traits());
    for (Rounds rounds = reduce_by_owners(part, all, codec, traits()); rounds.next();)
      co_yield rounds.round();
    for (std::size_t i = 0; i < all; ++i) values[i] = value_of(sums[i], part.ranks, limit);
    turn(values, part.context, true);
    std::copy_n(values.begin(), count, part.sum.begin());
  }

 private:
  static std::size_t code(std::int8_t packed) { return static_cast<std::uint8_t>(packed) & 15u; }

  static float value_of(std::int32_t sum, int ranks, double limit) {
    return static_cast<float>(limit * (2.0 * sum / thc::kSteps - ranks));
  }

  /// Signs, which are the same on all ranks, and the transform of each block; or back.
  static void turn(std::span<float> values, const SliceContext& context, bool back) {
    const DrawStream stream = draw_stream(context, Purpose::Factors);
    std::array<std::uint16_t, thc::kRotated> draws;
    for (std::size_t first = 0; first < values.size(); first += thc::kRotated) {
      const auto block = values.subspan(first, std::min(thc::kRotated, values.size() - first));
      draw_16(stream, first, std::span(draws).first(block.size()));
      if (back) rotate(block);
      for (std::size_t i = 0; i < block.size(); ++i)
        if (draws[i] & 1) block[i] = -block[i];
      if (!back) rotate(block);
    }
  }

  static void round_to_points(std::span<const float> values, double limit,
                              const SliceContext& context, std::span<std::int8_t> codes) {
    const DrawStream stream = draw_stream(context, Purpose::Rounding);
    std::array<std::uint16_t, thc::kRotated> draws;
    std::array<std::int8_t, thc::kSteps + 1> below;  // the last code whose point is not above i
    for (std::size_t i = 0, next = 0; i < below.size(); ++i) {
      if (next + 1 < thc::kPoints.size() && thc::kPoints[next + 1] <= static_cast<int>(i)) ++next;
      below[i] = static_cast<std::int8_t>(std::min(next, thc::kPoints.size() - 2));
    }
    for (std::size_t first = 0; first < values.size(); first += thc::kRotated) {
      const std::size_t size = std::min(thc::kRotated, values.size() - first);
      draw_16(stream, first, std::span(draws).first(size));
      for (std::size_t i = 0; i < size; ++i) {
        const double place = std::clamp((values[first + i] / limit + 1) * (thc::kSteps / 2), 0.0,
                                        static_cast<double>(thc::kSteps));
        const std::int8_t lower = below[static_cast<std::size_t>(place)];
        const double from = thc::kPoints[static_cast<std::size_t>(lower)],
                     to = thc::kPoints[static_cast<std::size_t>(lower) + 1];
        const bool up = (draws[i] + 0.5) / 65536 < (place - from) / (to - from);
        codes[first + i] = static_cast<std::int8_t>(lower + (up ? 1 : 0));
      }
    }
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_thc(SpecParameters&) {
  return std::make_shared<Thc>();
}

}  // namespace tersum::compressors
