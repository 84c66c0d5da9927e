// lean: rotated blocks of 64, in 1 to 4 bits. It is unbiased, so it needs no error feedback.
// Zeros decode to zeros, a block with an infinity or a NaN to NaN, and all else to finite numbers.
//
// Operator   With 3 or 4 bits the rotated block gets a subtractive dither.
//            y = H (r x / 64) for a block x, padded with zeros: r are random signs, H is the
//            Walsh-Hadamard matrix of 1 and -1, by butterflies of distance 1, 2, ... 32 in fp32.
//            Codes have w = bits, or bits - 1 if the block has zeros. With c = 2^(w-1) - 2, a dither d
//            from 1 to 2 for each place, and s the bf16 just above max|y| / (c + 1.5):
//            q = y * (1 / s) + d + c, rounded to nearest even;  C(x) = r s H (q - c - d).
// Source     the rotation is that of +hadamard, on fewer elements; the dither is the textbook's.
// Draws      all blocks of a gradient share their signs in a step. A dither is the sum of a draw for
//            its place and one for its block, modulo 1: any two are independent.
// Bias       unbiased, variance 64 s^2 / 12 for each element that is not zero
//
// Operator   With 1 or 2 bits the nearest levels are scaled to be unbiased.
//            y = R x with R = H t G H' r. H' transforms each half of the block, G turns each pair of
//            places i and i + 32 by a random angle, and t are further random signs. q are the nearest
//            Lloyd-Max levels of y for a normal number with y's mean square.
//            s = |y|^2 / (2048 <y, q>), rounded at random to bf16;  C(x) = s R^T q.
// Source     EDEN: Vargaftik et al., ICML 2022. Its scale is unbiased for a uniformly random
//            rotation. One Hadamard transform is far from that: it loses all small neighbours of an
//            outlier. Two or three leave an outlier on a lattice, whose ties are biased. G removes it.
// Draws      all blocks of a gradient share r and G in a step, and each has its own t.
// Bias       none that 20,000 draws show; the squared error is 0.13 (2 bits) or 0.57 of the block's
//            squared norm. compressors/wire/lean_narrow.hpp says what zeros cost.
//
// Wire       byte 0                PayloadHeader (16 bytes), flags = bits; version 2 below 3 bits
//            byte 16               B = ceil(count / 64) blocks of 8 `bits` bytes
//            byte 16 + 8 bits B    B steps s, bf16; the sign bit says that the block has zeros
//            the last 8 bytes      the seed. compressors/wire/lean_format.hpp has the details
// Size       24 + (8 bits + 2) B; fixed
// Exchange   recompress. The noise of the sum's encoding does not average out over the ranks, so
//            two ranks swap their payloads instead. With more ranks and fewer than 3 bits, the
//            sum gets one bit more.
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
                     .wire_version = lean::wire_version(bits),
                     .bias = Bias::Unbiased,
                     .aggregation = Aggregation::Recompress,
                     .block_count = lean::kBlock,
                     .randomised = true,
                     .feeds_back = bits > 1},
                    "lean:bits=" + std::to_string(bits), static_cast<std::uint8_t>(bits)),
        bits_(bits),
        reducer_(lean::is_narrow(bits) ? std::make_shared<Lean>(bits + 1) : nullptr) {}

  std::shared_ptr<const Compressor> reducer() const override { return reducer_; }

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
    const auto kernel = lean::is_narrow(bits_) ? kernels::encode_narrow_lean : kernels::encode_lean;
    kernel(input, layout, seed, first, body);
  }
  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override {
    if (count == 0) return;
    const lean::Layout layout{count, bits_};
    const auto kernel = lean::is_narrow(bits_) ? kernels::decode_narrow_lean : kernels::decode_lean;
    kernel(body, layout, load<lean::Seed>(body + layout.seed_at()), first, output);
  }

  int bits_;
  std::shared_ptr<const Compressor> reducer_;
};

}  // namespace

std::shared_ptr<const Compressor> make_lean(SpecParameters& parameters) {
  return std::make_shared<Lean>(static_cast<int>(parameters.get_integer("bits", 4, 1, 4)));
}

}  // namespace tersum::compressors
