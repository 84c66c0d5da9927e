// nvfp4: 4-bit floating-point numbers; 16 of them share an 8-bit scale, and 4096 an fp32 one.
//
// Operator   With T = max|x| of 4096 elements and m = max|x| of 16: f = (c * (1 / 448)) * T, where
//            c is m / T * 448 rounded to e4m3; y = x / f * 6; q = y rounded to e2m1 (0, 0.5, 1,
//            1.5, 2, 3, 4, 6), larger numbers become 6; C(x) = (q * (1 / 6)) * f. All in fp32, in
//            this order.
//            nearest:    c and q are rounded to nearest even
//            stochastic: c is the smallest for which f >= m; q = the neighbour of y that the 16-bit
//                        draw of the element chooses, so that the mean is right
//            Blocks with f = 0 decode to zeros, 4096 elements with an infinity or a NaN to NaN.
// Source     NVIDIA, "Pretraining large language models with NVFP4" (arXiv 2509.25149).
// Deviation  there the fp32 scale is that of the whole tensor; here gradients can be cut.
// Wire       byte 0               PayloadHeader (16 bytes), flags 0
//            byte 16              A = ceil(count / 4096) scales T, fp32; NaN: poisoned
//            byte 16 + 4 A        B = ceil(count / 16) scales c, e4m3, not negative
//            byte 16 + 4 A + B    count codes of 4 bits, first code in the lowest bits; unused bits
//                                 of the last byte are 0
// Size       16 + 4 A + B + ceil(count / 2); fixed. 4.51 bits an element
// Bias       nearest: contractive, no element is off by more than itself. stochastic: unbiased, no
//            element is off by more than f / 3
// Exchange   recompress
#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "compressors/dense_method.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/small_floats.hpp"
#include "compressors/methods.hpp"
#include "compressors/wire/block_scales.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kNvTile = 4096;
constexpr std::size_t kNvBlock = 16;
constexpr BlockLayout kNvTiles{kNvTile, 4};

class NvFp4 final : public DenseMethod {
 public:
  explicit NvFp4(bool stochastic)
      : DenseMethod({.name = "nvfp4",
                     .wire_id = wire_id::kNvFp4,
                     .wire_version = 1,
                     .bias = stochastic ? Bias::Unbiased : Bias::Contractive,
                     .aggregation = Aggregation::Recompress,
                     .block_count = kNvTile,
                     .fixed_size = true,
                     .randomised = stochastic},
                    std::string("nvfp4:rounding=") + (stochastic ? "stochastic" : "nearest")) {}

 private:
  static std::size_t block_bytes(std::size_t count) { return (count + kNvBlock - 1) / kNvBlock; }

  std::size_t body_bytes(std::size_t count) const override {
    return kNvTiles.body_bytes(count) + block_bytes(count);
  }

  void check(const std::byte* body, std::size_t count) const override {
    for (std::size_t tile = 0; tile < kNvTiles.blocks(count); ++tile) {
      const float scale = load<float>(body, tile);
      if (std::signbit(scale) || std::isinf(scale)) {
        refuse_payload(traits(), "a scale is negative or infinite");
      }
    }
    const std::byte* scales = body + kNvTiles.scale_bytes(count);
    if (std::any_of(scales, scales + block_bytes(count),
                    [](std::byte scale) { return std::to_integer<int>(scale) > 0x7e; })) {
      refuse_payload(traits(), "a scale is not a positive e4m3 number");
    }
    if (count % 2 != 0 && std::to_integer<int>(body[body_bytes(count) - 1]) > 0x0f) {
      refuse_payload(traits(), "unused bits of the last byte are set");
    }
  }

  void encode(std::span<const float> input, const SliceContext& context, std::byte* body,
              std::size_t count, std::size_t first) const override {
    for (std::size_t done = 0; done < input.size(); done += kNvTile) {
      const auto tile = input.subspan(done, std::min(kNvTile, input.size() - done));
      encode_tile(tile, kernels::max_magnitude(tile.data(), tile.size()), context, body, count,
                  first + done, {});
    }
  }

  bool encode_plain_sum(const PlainSum& from, std::span<float> tile, const SliceContext& context,
                        std::byte* body, std::size_t count, std::size_t first) const override {
    const std::uint32_t magnitude = kernels::add_and_measure(
        from.gradient, from.factor, from.residual, tile.data(), tile.size());
    return encode_tile(tile, magnitude, context, body, count, first, from.rest(kNvTile));
  }

  /// False for zeros and for what is not finite: then no rest is written.
  bool encode_tile(std::span<const float> tile, std::uint32_t magnitude,
                   const SliceContext& context, std::byte* body, std::size_t count,
                   std::size_t first, const kernels::Rest& rest) const {
    std::byte* const scales = body + kNvTiles.scale_bytes(count) + first / kNvBlock;
    std::byte* const codes = body + kNvTiles.scale_bytes(count) + block_bytes(count) + first / 2;
    const std::size_t blocks = block_bytes(tile.size());
    const float largest =
        magnitude < 0x7f800000u ? std::bit_cast<float>(magnitude) : kPoisonedScale;
    store(body, first / kNvTile, largest);
    if (!(largest > 0)) {
      std::memset(scales, 0, blocks);
      std::memset(codes, 0, kNvTiles.code_bytes(tile.size()));
      return false;
    }
    auto* const small = reinterpret_cast<std::int8_t*>(scales);
    std::array<float, kNvTile / kNvBlock> tops, factors;
    kernels::largest_of_runs(tile.data(), kNvBlock, tops.data(), tile.size());
    kernels::to_small_floats(kE4M3, tops.data(), largest, kE4M3.largest, nullptr, small, blocks);
    read_factors(scales, largest, factors.data(), blocks);
    std::array<std::uint16_t, kNvTile> draws;
    if (traits().randomised) {
      draw_16(draw_stream(context, Purpose::Rounding), context.offset + first,
              std::span(draws).first(tile.size()));
      for (std::size_t b = 0; b < blocks; ++b)
        small[b] = static_cast<std::int8_t>(small[b] + (factors[b] < tops[b]));
      read_factors(scales, largest, factors.data(), blocks);
    }
    // What has no factor gets the code 0.
    for (std::size_t b = 0; b < blocks; ++b)
      factors[b] = factors[b] > 0 ? factors[b] : std::numeric_limits<float>::max();
    alignas(64) std::array<std::int8_t, kNvTile> staged;
    kernels::to_small_floats(kE2M1, tile.data(), {factors.data(), kNvBlock}, kE2M1.largest,
                             traits().randomised ? draws.data() : nullptr, staged.data(),
                             tile.size(), rest);
    kernels::pack_codes(staged.data(), 4, codes, tile.size());
    return true;
  }

  static void read_factors(const std::byte* scales, float largest, float* factors,
                           std::size_t blocks) {
    kernels::from_small_floats(kE4M3, reinterpret_cast<const std::int8_t*>(scales), largest,
                               kE4M3.largest, factors, blocks);
  }

  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override {
    const std::byte* scales = body + kNvTiles.scale_bytes(count);
    const std::byte* codes = scales + block_bytes(count);
    std::array<std::int8_t, kChunk> staged;
    std::array<float, kChunk / kNvBlock> factors;
    for (std::size_t done = 0; done < output.size(); done += kChunk) {
      const std::size_t element = first + done, take = std::min(kChunk, output.size() - done);
      float* const out = output.data() + done;
      read_factors(scales + element / kNvBlock, load<float>(body, element / kNvTile),
                   factors.data(), block_bytes(take));
      kernels::unpack_codes(codes + element / 2, 4, staged.data(), take);
      kernels::from_small_floats(kE2M1, staged.data(), {factors.data(), kNvBlock}, kE2M1.largest,
                                 out, take);
    }
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_nvfp4(SpecParameters& parameters) {
  return std::make_shared<NvFp4>(
      parameters.get_choice("rounding", "nearest", {"nearest", "stochastic"}) == "stochastic");
}

}  // namespace tersum::compressors
