// 3lc: -1, 0 or 1 times the largest magnitude; five of them in a byte, runs of zeros in one more.
//
// Operator   M = s max|x| of the block, s the parameter sparsity; q = x / M rounded to nearest, one
//            half to 0; C(x) = q * M. A block of zeros decodes to zeros, one with an infinity or a
//            NaN to NaN.
// Source     Lim et al., "3LC: lightweight and effective traffic compression for distributed
//            machine learning", MLSys 2019 (arXiv 1802.07389), sections 3.1 to 3.3. Its error
//            accumulation is "+ef".
// Deviation  M there is that of the whole tensor; here gradients can be cut, at every 65536
//            elements by default.
// Wire       byte 0            PayloadHeader (16 bytes), flags 0; 0x80: coded
//            byte 16           B = ceil(count / block) scales M, fp32; NaN: poisoned block
//            byte 16 + 4 B     ceil(count / 5) bytes 81 (a + 1) + 27 (b + 1) + 9 (c + 1) + 3 (d +
//                              1) + (e + 1) of the codes a, ..., e of five elements, the last ones
//                              filled up with 0
//            where it saves bytes (flag 0x80):
//            byte 16           uint32 size of the body above
//            byte 20           the B scales
//            byte 20 + 4 B     those bytes, with 2 to 14 zeros in a row (bytes 121) as one: 241 +
//                              their number
// Size       16 + 4 B + ceil(count / 5) at most: 1.6 bits an element, down to 0.11
// Bias       contractive: no element is off by more than itself, the largest by (s - 1) max|x|
// Exchange   recompress
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <vector>

#include "compressors/dense_method.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/coded.hpp"
#include "compressors/recipe.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/bit_stream.hpp"
#include "compressors/wire/block_scales.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kPerByte = 5;
constexpr unsigned kBytes = 243;  // 3^5
constexpr unsigned kZeros = 121;  // five zeros
constexpr std::size_t kMostRun = 14;

constexpr std::size_t bytes_of(std::size_t count) {
  return (count + kPerByte - 1) / kPerByte;
}

constexpr auto kCodes = [] {
  std::array<std::array<std::int8_t, 8>, kBytes> all{};  // five, filled up to a word
  for (unsigned byte = 0; byte < kBytes; ++byte) {
    unsigned rest = byte;
    for (std::size_t i = kPerByte; i-- > 0; rest /= 3) {
      all[byte][i] = static_cast<std::int8_t>(static_cast<int>(rest % 3) - 1);
    }
  }
  return all;
}();

/// Runs of zeros in what is behind the scales.
class ZeroRuns final : public BodyCode {
 public:
  explicit ZeroRuns(const BlockLayout& layout) : layout_(layout) {}

  std::size_t pack(std::span<const std::byte> body, std::size_t count,
                   std::span<std::byte> out) const override {
    std::size_t written = layout_.scale_bytes(count);
    if (out.size() < written) return out.size() + 1;
    std::copy_n(body.data(), written, out.data());
    const auto bytes = body.subspan(written);
    std::vector<std::byte> marks((bytes.size() + 7) / 8);
    kernels::mark_bytes(bytes.data(), std::byte{kZeros}, marks.data(), bytes.size());
    // Each turn takes some bytes as they are, and then a run. No jumps: they could not be foreseen.
    constexpr std::size_t kMostPlain = 32;
    for (std::size_t at = 0; at < bytes.size();) {
      const std::uint64_t zeros = word_at(marks, at / 8) >> at % 8;
      const std::uint64_t runs = (zeros & zeros >> 1) | std::uint64_t{1} << kMostPlain;
      auto plain = static_cast<std::size_t>(std::countr_zero(runs));
      auto run = static_cast<std::size_t>(std::countr_one(zeros >> plain & ((1u << kMostRun) - 1)));
      run = run > 1 ? run : 0;
      if (at + kMostPlain <= bytes.size() && written + kMostPlain < out.size()) {
        std::memcpy(&out[written], &bytes[at], kMostPlain);
      } else {
        plain = std::min(plain, bytes.size() - at);
        if (written + plain + (run > 0) > out.size()) return out.size() + 1;
        std::copy_n(&bytes[at], plain, out.data() + written);
      }
      written += plain;
      if (written < out.size()) out[written] = static_cast<std::byte>(kBytes - 2 + run);
      written += run > 0;
      at += plain + run;
    }
    return written;
  }

  bool unpack(std::span<const std::byte> in, std::size_t count,
              std::span<std::byte> body) const override {
    const std::size_t scales = layout_.scale_bytes(count);
    if (in.size() < scales || body.size() != scales + bytes_of(count)) return false;
    std::copy_n(in.data(), scales, body.data());
    std::ranges::fill(body.subspan(scales), std::byte{kZeros});
    std::size_t written = scales;
    for (const std::byte byte : in.subspan(scales)) {
      const auto value = std::to_integer<unsigned>(byte);
      const std::size_t run = value < kBytes ? 1 : value - kBytes + 2;
      if (run > body.size() - written) return false;
      body[written] = value < kBytes ? byte : std::byte{kZeros};
      written += run;
    }
    return written == body.size();
  }

 private:
  BlockLayout layout_;
};

class ThreeLc final : public DenseMethod, public HasRecipe {
 public:
  ThreeLc(double sparsity, std::size_t block)
      : DenseMethod({.name = "3lc",
                     .wire_id = wire_id::kThreeLc,
                     .wire_version = 1,
                     .bias = Bias::Contractive,
                     .aggregation = Aggregation::Recompress,
                     .block_count = block},
                    "3lc:sparsity=" + number_text(sparsity) + ",block=" + std::to_string(block)),
        layout_{block, 2},
        sparsity_(static_cast<float>(sparsity)) {}

  const BlockLayout& layout() const { return layout_; }

  void describe(Recipe& recipe) const override { recipe.sparsity = sparsity_; }

 private:
  std::size_t body_bytes(std::size_t count) const override {
    return layout_.scale_bytes(count) + bytes_of(count);
  }

  void check(const std::byte* body, std::size_t count) const override {
    for (std::size_t b = 0; b < layout_.blocks(count); ++b) {
      const float scale = load<float>(body, b);
      if (std::signbit(scale) || std::isinf(scale)) {
        refuse_payload(traits(), "a scale is negative or infinite");
      }
    }
    const std::byte* codes = body + layout_.scale_bytes(count);
    std::uint8_t largest = 0;
    for (const std::byte byte : std::span(codes, bytes_of(count)))
      largest = std::max(largest, std::to_integer<std::uint8_t>(byte));
    if (largest >= kBytes) refuse_payload(traits(), "a byte is not that of five codes");
    for (std::size_t i = count; i < kPerByte * bytes_of(count); ++i) {
      if (code_at(codes, i) != 0) refuse_payload(traits(), "a code behind the last one is not 0");
    }
  }

  static std::int8_t code_at(const std::byte* codes, std::size_t element) {
    return kCodes[std::to_integer<unsigned>(codes[element / kPerByte])][element % kPerByte];
  }

  /// A byte may belong to two runs. It is begun as five zeros, and each code is added to its digit.
  static void write(std::span<const std::int8_t> codes, std::size_t element, std::byte* out) {
    constexpr int kWeights[kPerByte] = {81, 27, 9, 3, 1};
    std::size_t i = 0;
    const auto add_one = [&] {
      std::byte& byte = out[(element + i) / kPerByte];
      const std::size_t digit = (element + i) % kPerByte;
      byte = static_cast<std::byte>((digit == 0 ? int{kZeros} : std::to_integer<int>(byte)) +
                                    kWeights[digit] * codes[i++]);
    };
    while (i < codes.size() && (element + i) % kPerByte != 0) add_one();
    const std::size_t whole = (codes.size() - i) / kPerByte;
    kernels::pack_threes(codes.data() + i, out + (element + i) / kPerByte, whole);
    i += whole * kPerByte;
    while (i < codes.size()) add_one();
  }

  void encode(std::span<const float> input, const SliceContext&, std::byte* body, std::size_t all,
              std::size_t begin) const override {
    for (std::size_t first = 0; first < input.size(); first += layout_.block) {
      const auto block = input.subspan(first, std::min(layout_.block, input.size() - first));
      encode_block(block, scale_of(kernels::max_magnitude(block.data(), block.size())), nullptr,
                   body, all, begin + first);
    }
  }

  bool encode_plain_sum(const PlainSum& from, std::span<float> sum, const SliceContext&,
                        std::byte* body, std::size_t all, std::size_t first) const override {
    if (sum.size() > layout_.block) return false;
    const float scale = scale_of(kernels::add_and_measure(from.gradient, from.factor, from.residual,
                                                          sum.data(), sum.size()));
    if (scale > 0) encode_block(sum, scale, &from, body, all, first);
    return scale > 0;
  }

  /// With `sum` also what is lost goes to its place.
  void encode_block(std::span<const float> block, float scale, const PlainSum* sum, std::byte* body,
                    std::size_t all, std::size_t first) const {
    store(body, first / layout_.block, scale);
    std::array<std::int8_t, kChunk> codes{};
    for (std::size_t done = 0; done < block.size(); done += kChunk) {
      const std::size_t count = std::min(kChunk, block.size() - done);
      if (scale > 0)
        kernels::quantise(block.data() + done, scale, 1, nullptr, codes.data(), count,
                          sum != nullptr ? sum->from(done).rest(layout_.block) : kernels::Rest{});
      write(std::span(codes).first(count), first + done, body + layout_.scale_bytes(all));
    }
  }

  float scale_of(std::uint32_t magnitude) const {
    if (magnitude >= 0x7f800000u) return kPoisonedScale;
    return std::min(sparsity_ * std::bit_cast<float>(magnitude), std::numeric_limits<float>::max());
  }

  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override {
    const std::byte* codes = body + layout_.scale_bytes(count);
    std::array<std::int8_t, kChunk + 16> staged;
    for (std::size_t done = 0; done < output.size();) {
      const std::size_t element = first + done, before = element % kPerByte;
      const std::size_t take =
          std::min({layout_.block - element % layout_.block, kChunk, output.size() - done});
      for (std::size_t i = 0; i < bytes_of(before + take); ++i)
        std::memcpy(&staged[i * kPerByte],
                    kCodes[std::to_integer<unsigned>(codes[element / kPerByte + i])].data(), 8);
      kernels::dequantise(&staged[before], load<float>(body, element / layout_.block), 1,
                          &output[done], take);
      done += take;
    }
  }

  BlockLayout layout_;
  float sparsity_;
};

}  // namespace

std::shared_ptr<const Compressor> make_three_lc(SpecParameters& parameters) {
  const double sparsity = parameters.get_double("sparsity", 1, 1, 1.999);
  auto method = std::make_shared<ThreeLc>(sparsity, get_block(parameters, 65536));
  auto runs = std::make_shared<ZeroRuns>(method->layout());
  return with_body_code(std::move(method), std::move(runs));
}

}  // namespace tersum::compressors
