// lean: rotated blocks of 64 with a subtractive dither. Unbiased, so it needs no error feedback.
//
// Operator   y = H (r x / 64) for a block x, padded with zeros: r are random signs, H is the
//            Walsh-Hadamard matrix of 1 and -1, by butterflies of distance 1, 2, ... 32 in fp32.
//            Codes have w = bits, or bits - 1 if the block has zeros. With c = 2^(w-1) - 2, a dither d
//            from 1 to 2 for each place, and s the bf16 just above max|y| / (c + 1.5):
//            q = y * (1 / s) + d + c, rounded to nearest even;  C(x) = r s H (q - c - d).
//            Zeros decode to zeros, a block with an infinity or a NaN to NaN, all else to finite
//            numbers.
// Source     the rotation is that of +hadamard, on fewer elements; the dither is the textbook's.
// Draws      all blocks of a gradient share their signs in a step. A dither is the sum of a draw for
//            its place and one for its block, modulo 1: any two are independent.
// Wire       byte 0                PayloadHeader (16 bytes), flags = bits
//            byte 16               B = ceil(count / 64) blocks of 8 words of `bits` bytes
//            byte 16 + 8 bits B    B steps s, bf16; the sign bit says that the block has zeros
//            the last 8 bytes      the seed. compressors/wire/lean_format.hpp has the details
// Size       24 + (8 bits + 2) B; fixed
// Bias       unbiased, variance 64 s^2 / 12 for each element that is not zero
// Exchange   recompress
#include "compressors/kernels/lean.hpp"

#include "compressors/dense_method.hpp"
#include "compressors/methods.hpp"

namespace tersum::compressors {
namespace {

class Lean final : public DenseMethod {
 public:
  explicit Lean(int bits)
      : DenseMethod({.name = "lean",
                     .wire_id = wire_id::kLean,
                     .bias = Bias::Unbiased,
                     .aggregation = Aggregation::Recompress,
                     .block_count = lean::kBlock,
                     .randomised = true},
                    "lean:bits=" + std::to_string(bits), static_cast<std::uint8_t>(bits)),
        bits_(bits) {}

 private:
  std::size_t body_bytes(std::size_t count) const override {
    return lean::Layout{count, bits_}.body_bytes();
  }
  void encode(std::span<const float> input, const SliceContext& context, std::byte* body,
              std::size_t count, std::size_t first) const override {
    if (count == 0) return;
    const lean::Layout layout{count, bits_};
    const lean::Seed seed = lean::seed_of(context);
    store(body + layout.seed_at(), 0, seed);
    kernels::encode_lean(input, layout, seed, first, body);
  }
  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override {
    if (count == 0) return;
    const lean::Layout layout{count, bits_};
    kernels::decode_lean(body, layout, load<lean::Seed>(body + layout.seed_at()), first, output);
  }

  int bits_;
};

}  // namespace

std::shared_ptr<const Compressor> make_lean(SpecParameters& parameters) {
  return std::make_shared<Lean>(static_cast<int>(parameters.get_integer("bits", 4, 3, 4)));
}

}  // namespace tersum::compressors
