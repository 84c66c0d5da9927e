// Error feedback around any DeviceCompressor, where that has no fused form of it.
#include "cuda/twins/feedback.hpp"

#include "cuda/compressors/methods.hpp"

namespace tersum::gpu {

class DeviceFeedback final : public DeviceCompressor {
 public:
  DeviceFeedback(std::unique_ptr<DeviceCompressor> base, const twins::Feedback& feedback)
      : DeviceCompressor(base->spec_, feedback.arrays, feedback.momentum),
        base_(std::move(base)),
        feedback_(feedback) {}

  std::size_t payload_bytes(std::size_t count) const override {
    return base_->payload_bytes(count);
  }
  std::size_t column_bytes(std::size_t count, std::uint32_t columns) const override {
    return base_->column_bytes(count, columns);
  }
  std::size_t workspace_bytes(std::size_t count) const override {
    return feedback_.room_bytes(count) + base_->workspace_bytes(count);
  }

 private:
  DeviceCompressorState::Form state_form() const override {
    return DeviceCompressorState::form_for(feedback_);
  }

  void encode(StreamView stream, const Input& in, const SliceContext& context, std::byte* payload,
              std::byte* workspace) const override {
    const twins::Arrays arrays{in.residual, in.residual_next, in.velocity, in.velocity_next};
    const twins::Carry carry{stream, in.gradient, in.count, context, feedback_, arrays, workspace};
    std::byte* const rest = workspace + feedback_.room_bytes(in.count);
    Input sums{};
    sums.gradient = twins::to_send(carry);
    sums.count = in.count;
    sums.hint = in.hint;
    base_->encode(stream, sums, context, payload, rest);
    twins::carry_over(carry, [&](const twins::Target& target) {
      std::uint32_t* const no_fault = in.hint + DeviceCompressorState::kHintWords;
      base_->decode(stream,
                    {payload, target.values, in.count, false, no_fault, true, target.velocity},
                    context, rest);
    });
  }

  void decode(StreamView stream, const Output& out, const SliceContext& context,
              std::byte* workspace) const override {
    base_->decode(stream, out, context, workspace);
  }

  std::unique_ptr<DeviceCompressor> base_;
  twins::Feedback feedback_;
};

std::unique_ptr<DeviceCompressor> with_device_feedback(std::unique_ptr<DeviceCompressor> base,
                                                       const twins::Feedback& feedback) {
  return std::make_unique<DeviceFeedback>(std::move(base), feedback);
}

}  // namespace tersum::gpu
