// +hadamard: the gradient is rotated at random first, and back again after decoding. All elements
// then have about the same size, which suits quantisers of few bits.
//
// Operator   y = H D x, C(x) = D H (f Q(y)): D flips signs at random, the same on all ranks; H is
//            the normalised Walsh-Hadamard transform of each 4096 elements, and of the rest in
//            pieces of the largest powers of two that fit. f for each 4096 elements, with q = Q(y):
//              none       1
//              nearest    <y, q> / ||q||^2: the smallest error
//              unbiased   ||y||^2 / <y, q>: the right mean over all rotations
//            Sums are fp64, in order.
// Source     Vargaftik et al., "DRIVE: one-bit distributed mean estimation", NeurIPS 2021 (arXiv
//            2105.08339): these are its two scales if Q is sign; "EDEN: communication-efficient and
//            robust distributed mean estimation for federated learning", ICML 2022 (arXiv
//            2108.08842): those for any Q.
// Deviation  their rotation is uniform; one transform comes close to it, but not for gradients with
//            very few elements that are not 0.
// Wire       byte 0    PayloadHeader (16 bytes), flags 0, 1 (nearest) or 2 (unbiased)
//            byte 16   a whole payload of Q
//            then      with a scale: ceil(count / 4096) numbers f, fp32
// Size       16 + that of Q, + 4 ceil(count / 4096) with a scale
// Bias       that of Q; neither for unbiased, whose mean is right only as far as the rotation is
//            uniform
// Exchange   recompress
#include <algorithm>
#include <cstring>
#include <memory>
#include <numeric>
#include <vector>

#include "compressors/decorators.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/rotation.hpp"
#include "compressors/methods/coded.hpp"
#include "compressors/recipe.hpp"
#include "compressors/wire/block_scales.hpp"
#include "compressors/wire/philox.hpp"
#include "compressors/wire/wire_ids.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kRotated = 4096;

kernels::Rotation rotation_of(const SliceContext& context) {
  return {draw_stream(context, Purpose::Rotation), context.offset, kRotated};
}

class Rotated final : public Compressor, public SecondStage, public HasRecipe {
 public:
  Rotated(std::shared_ptr<const Compressor> base, RotationScale scale, const std::string& decorator)
      : base_(std::move(base)),
        scale_(scale),
        traits_(base_->traits()),
        spec_(base_->spec() + decorator) {
    traits_.wire_id = wire_id::kHadamard;
    traits_.wire_version = 1;
    traits_.aggregation = Aggregation::Recompress;
    traits_.block_count = std::lcm(kRotated, traits_.block_count);
    traits_.randomised = true;
    traits_.tile_rows = 0;  // The rotation mixes the columns.
    if (scale == RotationScale::Unbiased) {
      traits_.bias = Bias::Neither;
      traits_.feeds_back = false;
    }
    if (scale == RotationScale::Nearest && traits_.bias == Bias::Unbiased) {
      traits_.bias = Bias::Neither;
    }
  }

  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return spec_; }
  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + base_->max_payload_bytes(count) + scale_bytes(count);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context, CompressorState*,
                       std::span<std::byte> payload) const override {
    const std::size_t most = max_payload_bytes(input.size()) - kHeaderBytes;
    const auto body = begin_payload(traits_, flags(), input.size(), most, payload);
    const auto room = std::make_unique_for_overwrite<float[]>(input.size());
    const std::span rotated(room.get(), input.size());
    kernels::rotate(rotation_of(context), input, rotated.data());
    std::size_t bytes = base_->compress(rotated, context, nullptr, body);
    if (scale_ != RotationScale::None) {
      std::vector<float> decoded(input.size());
      base_->decompress(body.first(bytes), context, decoded);
      for (std::size_t first = 0; first < input.size(); first += kRotated) {
        const std::size_t count = std::min(kRotated, input.size() - first);
        store(body.data() + bytes, 0,
              factor(rotated.subspan(first, count), decoded.data() + first));
        bytes += sizeof(float);
      }
    }
    begin_payload(traits_, flags(), input.size(), bytes, payload);
    return kHeaderBytes + bytes;
  }

  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const override {
    const std::size_t bytes = payload.size() < kHeaderBytes ? 0 : payload.size() - kHeaderBytes;
    const auto body = checked_body(traits_, flags(), output.size(), bytes, payload);
    if (bytes < scale_bytes(output.size())) refuse_payload(traits_, "it is cut off");
    const std::size_t inner = bytes - scale_bytes(output.size());
    base_->decompress(body.first(inner), context, output);
    for (std::size_t b = 0; b < scale_bytes(output.size()) / sizeof(float); ++b) {
      const auto block =
          output.subspan(b * kRotated, std::min(kRotated, output.size() - b * kRotated));
      kernels::multiply(block.data(), load<float>(body.data() + inner, b), block.data(),
                        block.size());
    }
    kernels::rotate_back(rotation_of(context), output);
  }

  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const override {
    const auto decoded = std::make_unique_for_overwrite<float[]>(accumulator.size());
    decompress(payload, context, {decoded.get(), accumulator.size()});
    kernels::add_scaled(accumulator.data(), scale, decoded.get(), accumulator.size());
  }

  std::size_t pack_plain(std::span<std::byte> payload, std::size_t count) const override {
    const std::size_t scales = scale_bytes(count);
    const auto inner = payload.subspan(kHeaderBytes, payload.size() - kHeaderBytes - scales);
    const std::size_t bytes = pack_payload(*base_, inner, count);
    std::memmove(inner.data() + bytes, inner.data() + inner.size(), scales);
    begin_payload(traits_, flags(), count, bytes + scales, payload);
    return kHeaderBytes + bytes + scales;
  }

  void unpack_plain(std::span<const std::byte> payload, std::size_t count, std::uint32_t columns,
                    std::span<std::byte> plain) const override {
    const std::size_t scales = scale_bytes(count);
    if (payload.size() < kHeaderBytes + scales) refuse_payload(traits_, "it is cut off");
    const auto body = checked_body(traits_, flags(), count, payload.size() - kHeaderBytes, payload);
    const auto out = begin_payload(traits_, flags(), count, plain.size() - kHeaderBytes, plain);
    unpack_payload(*base_, body.first(body.size() - scales), count, columns,
                   out.first(out.size() - scales));
    std::ranges::copy(body.last(scales), out.last(scales).begin());
  }

  void describe(Recipe& recipe) const override {
    recipe = recipe_of(*base_);
    recipe.rotation = scale_;
  }

 private:
  std::uint8_t flags() const { return static_cast<std::uint8_t>(scale_); }
  std::size_t scale_bytes(std::size_t count) const {
    return scale_ == RotationScale::None ? 0 : (count + kRotated - 1) / kRotated * sizeof(float);
  }

  float factor(std::span<const float> y, const float* q) const {
    double both = 0, own = 0;
    for (std::size_t i = 0; i < y.size(); ++i) {
      const double value = scale_ == RotationScale::Nearest ? q[i] : y[i];
      both += static_cast<double>(y[i]) * q[i];
      own += value * value;
    }
    const double result = scale_ == RotationScale::Nearest ? both / own : own / both;
    return both == 0 ? 1.0f : with_usual_nan(static_cast<float>(result));
  }

  std::shared_ptr<const Compressor> base_;
  RotationScale scale_;
  CompressorTraits traits_;
  std::string spec_;
};

}  // namespace

std::shared_ptr<const Compressor> with_rotation(std::shared_ptr<const Compressor> base,
                                                const std::string& scale) {
  const CompressorTraits& traits = base->traits();
  if (traits.sparse || traits.block_count == 0 || base->make_state(0) != nullptr) {
    throw Error(Code::InvalidArgument,
                "'+hadamard' is for quantisers, as in 'sign+hadamard', not "
                "for " +
                    base->spec());
  }
  if (scale == "none") return std::make_shared<Rotated>(base, RotationScale::None, "+hadamard");
  if (scale == "nearest") {
    return std::make_shared<Rotated>(base, RotationScale::Nearest, "+hadamard=nearest");
  }
  if (scale == "unbiased") {
    return std::make_shared<Rotated>(base, RotationScale::Unbiased, "+hadamard=unbiased");
  }
  throw Error(Code::InvalidArgument,
              "hadamard=" + scale + " is not one of none, nearest, unbiased");
}

}  // namespace tersum::compressors
