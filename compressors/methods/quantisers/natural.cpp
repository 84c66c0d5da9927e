// natural: every element rounded to a power of two, at random between its neighbours.
//
// Operator   For 2^e <= |x| < 2^(e+1): C(x) = 2^(e+1) with probability |x| / 2^e - 1, else 2^e,
//            with the sign of x. |x| < 2^-126: 2^-126 with probability |x| / 2^-126, else 0. |x| >
//            2^127 may become infinity; infinity stays; NaN becomes infinity.
// Source     Horvath et al., "Natural compression for distributed deep learning", MSML 2022 (arXiv
//            1905.10988), section 2.
// Deviation  the draws have 16 bits, so the probabilities are exact to 2^-17.
// Wire       byte 0               PayloadHeader (16 bytes), flags 0
//            byte 16              count exponents, as fp32 has them: 0 for zero, 255 for infinity
//            byte 16 + count      one bit per element, 1 = negative, first element in the lowest
//                                 bit; unused bits of the last byte are 0
// Size       16 + count + ceil(count / 8); fixed. 9 bits an element
// Bias       unbiased, variance (2^(e+1) - |x|) (|x| - 2^e), which is at most x^2 / 8
// Exchange   recompress
#include <algorithm>
#include <array>

#include "compressors/dense_method.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/small_floats.hpp"
#include "compressors/methods.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

class Natural final : public DenseMethod {
 public:
  Natural()
      : DenseMethod({.name = "natural",
                     .wire_id = wire_id::kNatural,
                     .wire_version = 1,
                     .bias = Bias::Unbiased,
                     .aggregation = Aggregation::Recompress,
                     .block_count = 1,
                     .fixed_size = true,
                     .randomised = true},
                    "natural") {}

 private:
  std::size_t body_bytes(std::size_t count) const override { return count + (count + 7) / 8; }

  void check(const std::byte* body, std::size_t count) const override {
    if (count % 8 != 0 &&
        std::to_integer<unsigned>(body[body_bytes(count) - 1]) >> count % 8 != 0) {
      refuse_payload(traits(), "unused bits of the last byte are set");
    }
  }

  void encode(std::span<const float> input, const SliceContext& context, std::byte* body,
              std::size_t count, std::size_t begin) const override {
    for (std::size_t done = 0; done < input.size(); done += kChunk)
      encode_chunk(input.subspan(done, std::min(kChunk, input.size() - done)), context, body, count,
                   begin + done, {}, {});
  }

  bool encode_plain_sum(const PlainSum& from, std::span<float> sum, const SliceContext& context,
                        std::byte* body, std::size_t count, std::size_t first) const override {
    constexpr std::uint32_t kMayOverflow = 0x7f000000u;
    if (kernels::add_and_measure(from.gradient, from.factor, from.residual, sum.data(),
                                 sum.size()) >= kMayOverflow)
      return false;
    encode_chunk(sum, context, body, count, first, from.rest(), from.ahead(kChunk));
    return true;
  }

  static void encode_chunk(std::span<const float> x, const SliceContext& context, std::byte* body,
                           std::size_t count, std::size_t first, const kernels::Rest& rest,
                           const kernels::Ahead& ahead) {
    alignas(64) std::array<std::uint16_t, kChunk> draws;
    draw_16(draw_stream(context, Purpose::Rounding), context.offset + first,
            std::span(draws).first(x.size()), ahead);
    kernels::round_to_exponents(x.data(), draws.data(),
                                reinterpret_cast<std::uint8_t*>(body) + first, x.size(), rest);
    kernels::pack_signs(x.data(), body + count + first / 8, x.size());
  }

  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override {
    kernels::unpack_signs(body + count + first / 8, 1.0f, output.data(), output.size());
    kernels::multiply_by_exponents(reinterpret_cast<const std::uint8_t*>(body) + first,
                                   output.data(), output.size());
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_natural(SpecParameters&) {
  return std::make_shared<Natural>();
}

}  // namespace tersum::compressors
