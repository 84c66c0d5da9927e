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
#include <cmath>
#include <limits>
#include <memory>

#include "compressors/kernels/rotation.hpp"
#include "compressors/methods.hpp"
#include "compressors/rounds/code_sums.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/rounds/moments.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

/// A gradient's blocks, one at a time, so that all steps find theirs in the cache.
class ThcBlocks {
 public:
  ThcBlocks(const SliceContext& context, std::size_t count, double limit)
      : signs_(draw_stream(context, Purpose::Factors)),
        rounding_(draw_stream(context, Purpose::Rounding)),
        count_(count),
        limit_(limit) {}

  /// Writes the codes of the block at `first`. Takes what they stand for off `rest`, if it is there.
  void encode(std::size_t first, std::span<const float> input, std::span<float> rest,
              std::span<std::int8_t> codes) {
    const std::size_t size = size_at(first), real = std::min(size, count_ - first);
    const std::span block = std::span(values_).first(size);
    std::fill(std::copy_n(&input[first], real, block.begin()), block.end(), 0.0f);
    kernels::rotate(rotation_at(first), block, block.data());
    draw_16(rounding_, first, std::span(draws_).first(size));
    kernels::round_to_points(block, limit_, thc::kPoints, draws_.data(), &codes[first],
                             points_.data());
    if (rest.empty()) return;
    const float* const sent = decode(first, points_.data(), 1).data();
    for (std::size_t i = 0; i < real; ++i) rest[first + i] -= sent[i];
  }

  /// Returns the gradient's elements in the block at `first`, for the `sums` of so many ranks there.
  std::span<const float> decode(std::size_t first, const std::int32_t* sums, int ranks) {
    const std::size_t size = size_at(first);
    kernels::values_of_points({sums, size}, limit_, thc::kSteps, ranks, values_.data());
    kernels::rotate_back(rotation_at(first), std::span(values_).first(size));
    return std::span(values_).first(std::min(size, count_ - first));
  }

 private:
  std::size_t size_at(std::size_t first) const {
    return std::min(thc::kRotated, thc::padded(count_) - first);
  }
  kernels::Rotation rotation_at(std::size_t first) const { return {signs_, first, thc::kRotated}; }

  const DrawStream signs_, rounding_;  // The signs are the same on all ranks.
  const std::size_t count_;
  const double limit_;
  std::array<float, thc::kRotated> values_{};
  std::array<std::int32_t, thc::kRotated> points_{};
  std::array<std::uint16_t, thc::kRotated> draws_{};
};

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
    ThcBlocks blocks(part.context, count, limit);
    std::vector<std::int8_t> codes(all);
    for (std::size_t first = 0; first < count; first += thc::kRotated)
      blocks.encode(first, part.input, part.rest, codes);

    const auto sums = std::make_unique_for_overwrite<std::int32_t[]>(all);
    CodeSums codec(4, thc::kPoints, part.ranks, codes, {sums.get(), all}, traits());
    for (Rounds rounds = reduce_by_owners(part, all, codec, traits()); rounds.next();)
      co_yield rounds.round();
    for (std::size_t first = 0; first < count; first += thc::kRotated)
      std::ranges::copy(blocks.decode(first, &sums[first], part.ranks), &part.sum[first]);
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_thc(SpecParameters&) {
  return std::make_shared<Thc>();
}

}  // namespace tersum::compressors
