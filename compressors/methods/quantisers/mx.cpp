// mxfp8, mxfp4: the microscaling formats. Small floating-point numbers, of which 32 share a power
// of two.
//
// Operator   X = 2^(floor(log2(max|x|)) - e) for each block of 32, e the largest exponent of the
//            format: 8 for e4m3, 15 for e5m2, 2 for e2m1 (mxfp4); q = x / X rounded to nearest even
//            in the format, larger numbers than it has become its largest; C(x) = q * X, exactly. A
//            block of zeros decodes to zeros; one with an infinity or a NaN to NaN.
// Source     OCP Microscaling Formats (MX) Specification 1.0, sections 5 and 6.3; Rouhani et al.
//            (arXiv 2310.10537).
// Deviation  no scale is below 2^-126.
// Wire       byte 0         PayloadHeader (16 bytes), flags 0; 1 for e5m2
//            byte 16        B = ceil(count / 32) scales, E8M0: X = 2^(byte - 127); 255: poisoned
//                           block; 0: zeros
//            byte 16 + B    count codes of 8 bits (mxfp8) or 4 bits (mxfp4), first code in the
//                           lowest bits; unused bits of the last byte are 0
// Size       16 + B + count * bits / 8, rounded up; fixed. 8.25 and 4.25 bits an element
// Bias       contractive: no element is off by more than itself, and the largest of a block by at
//            most an eighth (e4m3, e5m2) or a quarter (e2m1)
// Exchange   recompress
#include <array>
#include <bit>

#include "compressors/methods.hpp"
#include "compressors/methods/quantisers/small_float_method.hpp"
#include "compressors/recipe.hpp"

namespace tersum::compressors {
namespace {

class Microscaling final : public SmallFloatMethod, public HasRecipe {
 public:
  Microscaling(std::string_view name, std::uint16_t id, std::string spec, const SmallFloat& format,
               std::uint8_t flags)
      : SmallFloatMethod({.name = name,
                          .wire_id = id,
                          .wire_version = 1,
                          .bias = Bias::Contractive,
                          .aggregation = Aggregation::Recompress,
                          .block_count = kMxBlock},
                         std::move(spec),
                         {kMxBlock, static_cast<std::size_t>(format.bits), ScaleFormat::PowerOfTwo},
                         flags, format, 1.0f) {}

  void describe(Recipe& recipe) const override {
    recipe.wide_range = format().largest == kE5M2.largest;
  }

 private:
  float scale_of(std::span<const float>, float largest) const override {
    return std::bit_cast<float>(mx_exponent(format(), std::bit_cast<std::uint32_t>(largest)) << 23);
  }

  // Many blocks at once: one is over before a call for it has paid.
  using Scales = std::array<float, kChunk / kMxBlock>;
  static constexpr std::uint32_t kInfinity = 0x7f800000u;

  void encode_finite(std::span<const float> x, std::byte* body, std::size_t count,
                     std::size_t first, const kernels::Rest& rest) const {
    Scales scales;
    kernels::largest_of_runs(x.data(), kMxBlock, scales.data(), x.size());
    const SmallFloat own = format();
    for (std::size_t b = 0; b < (x.size() + kMxBlock - 1) / kMxBlock; ++b) {
      const std::uint32_t largest = std::bit_cast<std::uint32_t>(scales[b]),
                          exponent = mx_exponent(own, largest);
      body[first / kMxBlock + b] = static_cast<std::byte>(largest == 0 ? 0 : exponent);
      scales[b] = std::bit_cast<float>(exponent << 23);
    }
    alignas(64) std::array<std::int8_t, kChunk> codes;
    kernels::to_small_floats(own, x.data(), {scales.data(), kMxBlock}, 1, nullptr, codes.data(),
                             x.size(), rest);
    kernels::pack_codes(codes.data(), own.bits,
                        body + layout().scale_bytes(count) + layout().code_bytes(first), x.size());
  }

  void encode(std::span<const float> input, const SliceContext& context, std::byte* body,
              std::size_t count, std::size_t first) const override {
    for (std::size_t done = 0; done < input.size(); done += kChunk) {
      const auto x = input.subspan(done, std::min(kChunk, input.size() - done));
      if (kernels::max_magnitude(x.data(), x.size()) < kInfinity)
        encode_finite(x, body, count, first + done, {});
      else
        BlockMethod::encode(x, context, body, count, first + done);
    }
  }

  bool encode_plain_sum(const PlainSum& from, std::span<float> sum, const SliceContext&,
                        std::byte* body, std::size_t count, std::size_t first) const override {
    if (kernels::add_and_measure(from.gradient, from.factor, from.residual, sum.data(),
                                 sum.size()) >= kInfinity)
      return false;
    encode_finite(sum, body, count, first, from.rest(kChunk));
    return true;
  }

  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override {
    Scales scales;
    std::array<std::int8_t, kChunk> codes;
    for (std::size_t done = 0; done < output.size(); done += kChunk) {
      const std::size_t take = std::min(kChunk, output.size() - done);
      for (std::size_t b = 0; b * kMxBlock < take; ++b)
        scales[b] = scale_at(body, (first + done) / kMxBlock + b);
      kernels::unpack_codes(body + layout().scale_bytes(count) + layout().code_bytes(first + done),
                            format().bits, codes.data(), take);
      kernels::from_small_floats(format(), codes.data(), {scales.data(), kMxBlock}, 1,
                                 &output[done], take);
    }
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_mxfp8(SpecParameters& parameters) {
  const std::string format = parameters.get_choice("format", "e4m3", {"e4m3", "e5m2"});
  const bool wide = format == "e5m2";
  return std::make_shared<Microscaling>("mxfp8", wire_id::kMxFp8, "mxfp8:format=" + format,
                                        wide ? kE5M2 : kE4M3, wide ? 1 : 0);
}

std::shared_ptr<const Compressor> make_mxfp4(SpecParameters&) {
  return std::make_shared<Microscaling>("mxfp4", wire_id::kMxFp4, "mxfp4", kE2M1, 0);
}

}  // namespace tersum::compressors
