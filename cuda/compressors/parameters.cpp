#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressors/methods.hpp"

namespace tersum::gpu {
namespace {

/// A method of cuda/twins.
class DeviceTwin final : public DeviceCompressor {
 public:
  DeviceTwin(std::string spec, std::unique_ptr<twins::Coder> coder, const twins::Feedback& feedback)
      : DeviceCompressor(std::move(spec), feedback.arrays, feedback.momentum),
        coder_(std::move(coder)),
        feedback_(feedback) {}

  std::size_t payload_bytes(std::size_t count) const override {
    return coder_->payload_bytes(count);
  }
  std::size_t workspace_bytes(std::size_t count) const override {
    return coder_->workspace_bytes(count);
  }

 private:
  void encode(StreamView stream, const Input& in, const SliceContext& context, std::byte* payload,
              std::byte* workspace) const override {
    coder_->encode({stream, in.count, context, workspace}, in.gradient, feedback_,
                   {in.residual, in.residual_next, in.velocity, in.velocity_next}, payload);
  }
  void decode(StreamView stream, const Output& out, const SliceContext& context,
              std::byte* workspace) const override {
    const twins::Call call{stream, out.count, context, workspace};
    coder_->check(call, out.payload, out.fault);
    coder_->decode(call, out.payload,
                   {out.values, out.add ? twins::Target::kAdd : twins::Target::kSet, out.fault});
  }

  std::unique_ptr<twins::Coder> coder_;
  twins::Feedback feedback_;
};

}  // namespace

std::optional<MethodParameters> read_parameters(const Compressor& compressor) {
  const auto recipe = twins::Recipe::of(compressor);
  if (!recipe) return std::nullopt;
  const CompressorTraits& traits = compressor.traits();
  compressors::KeepRule keep{recipe->number("ratio"), recipe->count("k")};
  if (recipe->method == "chunkedtopk") keep = {recipe->number("k") / recipe->number("chunk"), 0};
  return MethodParameters{
      .spec = compressor.spec(),
      .wire_id = traits.wire_id,
      .has_kernels = traits.wire_id <= compressors::wire_id::kSign && recipe->feedback.sent == 1,
      .keep = keep,
      .unbiased = recipe->is("scale", "unbiased"),
      .bits = static_cast<int>(recipe->count("bits")),
      .block = traits.block_count > 1 ? traits.block_count : 0,
      .stochastic = recipe->is("rounding", "stochastic"),
      .arrays = recipe->feedback.arrays,
      .momentum = recipe->feedback.momentum};
}

std::unique_ptr<DeviceCompressor> DeviceCompressor::make(const Compressor& compressor) {
  namespace wire_id = compressors::wire_id;
  const auto parameters = read_parameters(compressor);
  if (!parameters) return nullptr;
  if (parameters->wire_id == wire_id::kLean)
    return parameters->arrays == 0 ? make_device_lean(*parameters) : nullptr;
  if (!parameters->has_kernels) {
    const twins::Recipe recipe = *twins::Recipe::of(compressor);
    auto coder = twins::Coder::make(recipe);
    return coder ? std::make_unique<DeviceTwin>(parameters->spec, std::move(coder), recipe.feedback)
                 : nullptr;
  }
  switch (parameters->wire_id) {
    case wire_id::kNone:
      return make_device_cast(*parameters, DType::Float32);
    case wire_id::kFloat16:
      return make_device_cast(*parameters, DType::Float16);
    case wire_id::kBFloat16:
      return make_device_cast(*parameters, DType::BFloat16);
    case wire_id::kTopK:
      return make_device_topk(*parameters);
    case wire_id::kRandomK:
      return make_device_randomk(*parameters);
    case wire_id::kQInt:
      return make_device_qint(*parameters);
    case wire_id::kSign:
      return make_device_sign(*parameters);
    default:
      return nullptr;
  }
}

}  // namespace tersum::gpu
