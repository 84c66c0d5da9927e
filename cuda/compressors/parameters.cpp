#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressors/methods.hpp"

namespace tersum::gpu {

/// Tuned kernels as the quantiser inside "+hadamard". All their bodies are valid.
class TunedCoder final : public twins::Coder {
 public:
  TunedCoder(std::unique_ptr<DeviceCompressor> kernels, const CompressorTraits& traits, int bits)
      : Coder(traits.wire_id, static_cast<unsigned>(bits), traits.wire_version),
        kernels_(std::move(kernels)) {}

  std::size_t body_bytes(std::size_t count) const override {
    return kernels_->payload_bytes(count) - sizeof(PayloadHeader);
  }
  void encode_body(const twins::Call& call, const float* input, std::uint8_t* body) const override {
    kernels_->compress(call.stream, input, call.count, call.context, nullptr,
                       reinterpret_cast<std::byte*>(body) - sizeof(PayloadHeader), {});
  }
  void check_body(const twins::Call&, const std::uint8_t*, std::uint32_t*) const override {}
  void decode_body(const twins::Call& call, const std::uint8_t* body,
                   const twins::Target& target) const override {
    kernels_->decode(call.stream,
                     {reinterpret_cast<const std::byte*>(body) - sizeof(PayloadHeader),
                      target.values, call.count, false, const_cast<std::uint32_t*>(target.fault)},
                     call.context, nullptr);
  }

 private:
  std::unique_ptr<DeviceCompressor> kernels_;
};

namespace {

/// A method of cuda/twins.
class DeviceTwin final : public DeviceCompressor {
 public:
  DeviceTwin(std::string spec, std::unique_ptr<twins::Coder> coder)
      : DeviceCompressor(std::move(spec), 0, 0), coder_(std::move(coder)) {}

  std::size_t payload_bytes(std::size_t count) const override {
    return coder_->payload_bytes(count);
  }
  std::size_t workspace_bytes(std::size_t count) const override {
    return coder_->workspace_bytes(count);
  }

 private:
  void encode(StreamView stream, const Input& in, const SliceContext& context, std::byte* payload,
              std::byte* workspace) const override {
    coder_->encode({stream, in.count, context, workspace}, in.gradient, payload);
  }
  void decode(StreamView stream, const Output& out, const SliceContext& context,
              std::byte* workspace) const override {
    const twins::Call call{stream, out.count, context, workspace};
    if (!out.is_own) coder_->check(call, out.payload, out.fault);
    const auto mode = out.add ? twins::Target::kAdd : twins::Target::kSet;
    coder_->decode(call, out.payload, {out.values, mode, out.fault, out.velocity});
  }

  std::unique_ptr<twins::Coder> coder_;
};

/// Null if the method has none.
std::unique_ptr<DeviceCompressor> make_tuned(const MethodParameters& parameters) {
  namespace wire_id = compressors::wire_id;
  switch (parameters.wire_id) {
    case wire_id::kNone:
      return make_device_cast(parameters, DType::Float32);
    case wire_id::kFloat16:
      return make_device_cast(parameters, DType::Float16);
    case wire_id::kBFloat16:
      return make_device_cast(parameters, DType::BFloat16);
    case wire_id::kTopK:
      return make_device_topk(parameters);
    case wire_id::kRandomK:
      return make_device_randomk(parameters);
    case wire_id::kQInt:
      return make_device_qint(parameters);
    case wire_id::kSign:
      return make_device_sign(parameters);
    case wire_id::kLean:
      return make_device_lean(parameters);
    default:
      return nullptr;
  }
}

/// The twin of a rotation around a quantiser that has tuned kernels only; else null.
std::unique_ptr<twins::Coder> rotate_tuned(const twins::Recipe& recipe) {
  if (!recipe.rotation) return nullptr;
  const Compressor* const inner = recipe.method;
  const MethodParameters parameters = *read_parameters(*inner);
  auto kernels = make_tuned(parameters);
  if (!kernels) return nullptr;
  return twins::Coder::rotated(
      std::make_unique<TunedCoder>(std::move(kernels), inner->traits(), parameters.bits),
      *recipe.rotation);
}

/// The method of `parameters` without its feedback, or null.
std::unique_ptr<DeviceCompressor> make_plain(MethodParameters parameters,
                                             const twins::Recipe& recipe) {
  parameters.arrays = 0;
  if (auto tuned = make_tuned(parameters)) return tuned;
  auto coder = twins::Coder::make(recipe);
  if (!coder) coder = rotate_tuned(recipe);
  return coder ? std::make_unique<DeviceTwin>(parameters.spec, std::move(coder)) : nullptr;
}

}  // namespace

std::optional<MethodParameters> read_parameters(const Compressor& compressor) {
  const auto recipe = twins::recipe_for_gpu(compressor);
  if (!recipe) return std::nullopt;
  const CompressorTraits& traits = compressor.traits();
  const twins::Feedback feedback = twins::Feedback::of(*recipe);
  compressors::KeepRule keep = recipe->keep;
  if (recipe->chunk > 0) keep = {static_cast<double>(keep.k) / static_cast<double>(recipe->chunk), 0};
  return MethodParameters{
      .spec = compressor.spec(),
      .wire_id = traits.wire_id,
      .has_kernels = traits.wire_id <= compressors::wire_id::kSign && feedback.is_plain(),
      .keep = keep,
      .unbiased = recipe->method->traits().bias == Bias::Unbiased,
      .bits = static_cast<int>(recipe->bits),
      .block = traits.block_count > 1 ? traits.block_count : 0,
      .stochastic = recipe->method->traits().randomised,
      .arrays = feedback.arrays,
      .momentum = feedback.momentum};
}

std::unique_ptr<DeviceCompressor> DeviceCompressor::make(const Compressor& compressor) {
  const auto parameters = read_parameters(compressor);
  if (!parameters) return nullptr;
  if (parameters->has_kernels) return make_tuned(*parameters);
  const twins::Recipe recipe = compressors::recipe_of(compressor);
  auto plain = make_plain(*parameters, recipe);
  if (!plain || parameters->arrays == 0) return plain;
  return with_device_feedback(std::move(plain), twins::Feedback::of(recipe));
}

}  // namespace tersum::gpu
