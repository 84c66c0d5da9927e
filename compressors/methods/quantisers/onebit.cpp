// onebit: one bit per element, and for each block the mean of the elements of either sign.
//
// Operator   C(x)_i = the mean of the negative elements of the block if x_i is one of them, else
//            the mean of the others; -0 counts as negative. Both sums are fp32: each 1024 elements
//            of the block, those of the other sign taken as zeros, are summed in the shape of
//            kernels::absolute_sum, then added in order and divided once. A block with an infinity
//            or a NaN, or with a sum beyond fp32, decodes to NaN.
// Source     Seide et al., "1-bit stochastic gradient descent and its application to data-parallel
//            distributed training of speech DNNs", Interspeech 2014. A block is a column there.
// Wire       byte 0          PayloadHeader (16 bytes), flags 0
//            byte 16         B = ceil(count / block) pairs of fp32: the mean of the others, that of
//                            the negative ones; 0 if there are none; NaN: poisoned block
//            byte 16 + 8 B   one bit per element, 1 = negative, first element in the lowest bit;
//                            unused bits of the last byte are 0
// Size       16 + 8 B + ceil(count / 8); fixed
// Bias       contractive: ||C(x) - x||^2 = ||x||^2 - n m^2 - n' m'^2 in a block with n and n'
//            elements of means m and m'. Never more than that of sign
// Exchange   recompress
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/quantisers/sign_method.hpp"
#include "compressors/wire/block_scales.hpp"

namespace tersum::compressors {
namespace {

class OneBit final : public SignMethod {
 public:
  explicit OneBit(std::size_t block)
      : SignMethod({.name = "onebit",
                    .wire_id = wire_id::kOneBit,
                    .wire_version = 1,
                    .bias = Bias::Contractive,
                    .aggregation = Aggregation::Recompress,
                    .block_count = block},
                   "onebit:block=" + std::to_string(block)) {}

 private:
  std::size_t mean_bytes(std::size_t count) const { return 2 * layout_.scale_bytes(count); }
  std::size_t body_bytes(std::size_t count) const override {
    return mean_bytes(count) + layout_.code_bytes(count);
  }

  void check(const std::byte* body, std::size_t count) const override {
    for (std::size_t b = 0; b < layout_.blocks(count); ++b) {
      const float others = load<float>(body, 2 * b);
      const float negative = load<float>(body, 2 * b + 1);
      if (others < 0 || negative > 0 || std::isinf(others) || std::isinf(negative)) {
        refuse_payload(traits(), "a mean is infinite or has the wrong sign");
      }
    }
    if (count % 8 != 0 &&
        std::to_integer<unsigned>(body[body_bytes(count) - 1]) >> count % 8 != 0) {
      refuse_payload(traits(), "unused bits of the last byte are set");
    }
  }

  void encode(std::span<const float> input, const SliceContext&, std::byte* body, std::size_t count,
              std::size_t begin) const override {
    std::byte* bits = body + mean_bytes(count);
    for (std::size_t first = begin; first < begin + input.size(); first += layout_.block) {
      const auto block =
          input.subspan(first - begin, std::min(layout_.block, begin + input.size() - first));
      const std::size_t b = first / layout_.block;
      std::byte* out = bits + layout_.code_bytes(first);
      const std::size_t negatives = kernels::pack_signs(block.data(), out, block.size());
      const float others = mean(block, false, block.size() - negatives);
      const float negative = 0.0f - mean(block, true, negatives);
      const bool finite = std::isfinite(others) && std::isfinite(negative);
      store(body, 2 * b, finite ? others : kPoisonedScale);
      store(body, 2 * b + 1, finite ? negative : kPoisonedScale);
    }
  }

  // Mean magnitude of the `members` elements of one sign.
  static float mean(std::span<const float> block, bool negative, std::size_t members) {
    if (members == 0) return 0;
    float sum = 0;
    for (std::size_t first = 0; first < block.size(); first += kChunk)
      sum += kernels::absolute_sum_of(negative, block.data() + first,
                                      std::min(kChunk, block.size() - first));
    return sum / static_cast<float>(members);
  }

  std::pair<float, float> values_of(const std::byte* body, std::size_t block) const override {
    return {load<float>(body, 2 * block), load<float>(body, 2 * block + 1)};
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_onebit(SpecParameters& parameters) {
  return std::make_shared<OneBit>(get_block(parameters));
}

}  // namespace tersum::compressors
