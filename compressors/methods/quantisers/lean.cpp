// lean: blocks of 64 elements, in 1 to 4 bits or 8. It is unbiased, so it needs no error feedback.
// Zeros decode to zeros, a block with an infinity or a NaN to NaN, and all else to finite numbers.
//
// Columns    The large elements of a block add noise to the small ones, and Adam then holds those
//            back. So each column of a matrix is first divided by a power of two that follows its
//            norm in a tile of 64 rows, and multiplied by it after decoding. The scales do not
//            depend on the random numbers, so they add no bias.
//
// Operator   With 3 bits or more, y = asinh(x / a) is rounded with a subtractive dither. The knee a
//            lies near the geometric mean of the block's magnitudes, and the levels of y have a
//            step D that just covers the largest one. With a dither d that is uniform in
//            [-1/2, 1/2]:  q = round(y / D + d),  C(x) = a sinh((q - d) D) / E[cosh(d D)].
//            A block with zeros gives up one level for them.
// Source     Schuchman, 1964: the error of y is uniform and independent of x. So E[sinh] of it is 0.
// Draws      each block has 32 random bits, from which a multiplicative generator makes its dithers.
// Bias       unbiased from 2^-100 to an eighth of the largest float; the variance of an element that
//            is not zero is about (x^2 + a^2) D^2 / 12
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
// Wire       PayloadHeader (16 bytes); flags = bits, plus 0x40 with columns; version 4, or 2 below
//            3 bits. lean_v1.cpp decodes version 1.
//            B = ceil(count / 64) blocks of 8 `bits` bytes
//            with C columns, for each of T tiles: ceil(C / 8) words with 4 bits of each exponent
//            B times 16 bits of metadata
//            the seed, 8 bytes
//            with columns, for each tile: ceil(C / 32) bytes with the bases of those exponents
//            With fewer than 16 rows and at least 3 bits, the scales are only ceil(C / 32) words.
//            The headers compressors/wire/lean_*.hpp have the details.
// Size       24 + (8 bits + 2) B + (4 ceil(C / 8) + ceil(C / 32)) T at most; fixed
// Exchange   recompress. The noise of the sum's encoding does not average out over the ranks, so
//            two ranks swap their payloads instead. With more ranks and fewer than 3 bits, the
//            sum gets one bit more.
#include "compressors/kernels/lean.hpp"

#include <algorithm>
#include <array>
#include <string>

#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/lean_columns.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/quantisers/lean_v1.hpp"
#include "compressors/recipe.hpp"
#include "compressors/run_decoder.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {
namespace {

/// Decodes a checked body in runs of whole blocks, and reads the scales of each tile once.
class LeanRuns final : public RunDecoder {
 public:
  static_assert(kRun % lean::kBlock == 0);

  LeanRuns(const std::byte* body, const lean::Layout& layout)
      : body_(body), run_{layout, {}, 0, nullptr}, end_(layout.columns == 0 ? layout.count : 0) {
    if (layout.count > 0) run_.seed = load<lean::Seed>(body + layout.seed_at());
  }
  void write_next(std::span<float> output) override { decode(output, false); }
  void add_next(std::span<float> output) override { decode(output, true); }

 private:
  void decode(std::span<float> output, bool adds) {
    const auto kernel =
        lean::is_narrow(run_.layout.bits) ? kernels::decode_narrow_lean : kernels::decode_lean;
    while (!output.empty()) {
      if (run_.first == end_) {
        factors_.read(body_, run_.layout, next_tile_, false);
        run_.factors = factors_.data();
        end_ = run_.layout.tiles().begin(++next_tile_);
      }
      const std::size_t count = std::min(output.size(), end_ - run_.first);
      kernel(body_, run_, output.first(count), adds);
      run_.first += count;
      output = output.subspan(count);
    }
  }

  const std::byte* body_;
  kernels::LeanRun run_;
  kernels::ColumnFactors factors_;
  std::size_t next_tile_ = 0;
  std::size_t end_;  // of the elements for which run_ has its factors
};

class Lean final : public Compressor, public RunwiseMethod, public HasRecipe {
 public:
  explicit Lean(int bits)
      : traits_{.name = "lean",
                .wire_id = wire_id::kLean,
                .wire_version = lean::wire_version(bits),
                .bias = Bias::Unbiased,
                .aggregation = Aggregation::Recompress,
                .block_count = lean::kBlock,
                .randomised = true,
                .feeds_back = bits > 1,
                .tile_rows = lean::kTileRows},
        bits_(bits),
        reducer_(lean::is_narrow(bits) ? std::make_shared<Lean>(bits + 1) : nullptr) {}

  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return "lean:bits=" + std::to_string(bits_); }
  std::shared_ptr<const Compressor> reducer() const override { return reducer_; }
  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + lean::Layout(count, bits_).body_bytes();
  }
  std::size_t column_bytes(std::size_t count, std::uint32_t columns) const override {
    return lean::Layout(count, bits_, columns).scale_bytes();
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* /*state*/, std::span<std::byte> payload) const override {
    const lean::Layout layout(input.size(), bits_, context.columns);
    const auto body =
        begin_payload(traits_, layout.flags(), layout.count, layout.body_bytes(), payload);
    if (input.empty()) return kHeaderBytes;
    const lean::Seed seed = lean::seed_of(context);
    store(body.data() + layout.seed_at(), 0, seed);
    const auto kernel = lean::is_narrow(bits_) ? kernels::encode_narrow_lean : kernels::encode_lean;
    if (layout.columns == 0) kernel(input, {layout, seed, 0, nullptr}, body.data());
    thread_local kernels::ColumnFactors inverses;  // It allocates only for a longer row.
    for (std::size_t tile = 0; tile < layout.tile_count; ++tile) {
      const std::size_t first = layout.tiles().begin(tile);
      const auto elements = input.subspan(first, layout.tiles().begin(tile + 1) - first);
      kernels::measure_columns(elements, layout, tile, body.data());
      inverses.read(body.data(), layout, tile, true);
      kernel(elements, {layout, seed, first, inverses.data()}, body.data());
    }
    return kHeaderBytes + body.size();
  }

  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const override {
    if (!lean::is_narrow(bits_) && is_lean_v1(payload))
      return decode_lean_v1(traits_, bits_, payload, output);
    runs_of(payload, context, output.size()).write_next(output);
  }
  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const override {
    LeanRuns runs = runs_of(payload, context, accumulator.size());
    if (scale == 1) return runs.add_next(accumulator);
    alignas(64) std::array<float, RunDecoder::kRun> decoded;
    for (std::size_t done = 0; done < accumulator.size(); done += decoded.size()) {
      const std::size_t count = std::min(decoded.size(), accumulator.size() - done);
      runs.write_next(std::span(decoded).first(count));
      kernels::add_scaled(&accumulator[done], scale, decoded.data(), count);
    }
  }
  std::unique_ptr<RunDecoder> open_runs(std::span<const std::byte> payload,
                                        const SliceContext& context,
                                        std::size_t count) const override {
    return std::make_unique<LeanRuns>(runs_of(payload, context, count));
  }

  void describe(Recipe& recipe) const override { recipe.bits = static_cast<unsigned>(bits_); }

 private:
  LeanRuns runs_of(std::span<const std::byte> payload, const SliceContext& context,
                   std::size_t count) const {
    const lean::Layout layout(count, bits_, context.columns);
    return {checked_body(traits_, layout.flags(), count, layout.body_bytes(), payload).data(),
            layout};
  }

  CompressorTraits traits_;
  int bits_;
  std::shared_ptr<const Compressor> reducer_;
};

}  // namespace

std::shared_ptr<const Compressor> make_lean(SpecParameters& parameters) {
  return std::make_shared<Lean>(
      std::stoi(parameters.get_choice("bits", "4", {"1", "2", "3", "4", "8"})));
}

}  // namespace tersum::compressors
