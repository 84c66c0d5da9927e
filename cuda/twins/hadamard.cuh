// Twin of compressors/decorators/hadamard.cpp.
#pragma once

#include "compressors/wire/wire_ids.hpp"
#include "cuda/twins/numbers.cuh"

namespace tersum::gpu::twins {

class Rotated final : public Coder {
 public:
  static constexpr std::size_t kBlock = 4096;

  /// `base` is a quantiser, which needs no workspace.
  Rotated(std::unique_ptr<Coder> base, RotationScale scale)
      : Coder(compressors::wire_id::kHadamard, static_cast<unsigned>(scale)),
        base_(std::move(base)),
        scaled_(scale != RotationScale::None),
        nearest_(scale == RotationScale::Nearest) {}

  std::size_t body_bytes(std::size_t count) const override {
    return base_->payload_bytes(count) + (scaled_ ? groups_of(count, kBlock) * sizeof(float) : 0);
  }
  std::size_t workspace_bytes(std::size_t count) const override {
    return (scaled_ ? 2 * count + 1 : count) * sizeof(float);
  }

  TERSUM_PASS static void transform_pieces(Warp warp, float* x, std::size_t count) {
    for (std::size_t piece = kBlock; piece > 0; piece /= 2) {
      if ((count & piece) == 0) continue;
      transform(warp, x, piece);
      x += piece;
    }
  }

  void encode_body(const Call& call, const float* input, Byte* body) const override {
    const std::size_t count = call.count;
    auto* const inner = reinterpret_cast<std::byte*>(body);
    float* const rotated = reinterpret_cast<float*>(call.workspace);
    const Draws draws(call.context, Purpose::Rotation);
    for_each_by_warp(call.stream, groups_of(count, kBlock), [=] TERSUM_PASS(std::size_t b) {
      const Warp warp;
      const std::size_t first = b * kBlock, size = size_of_group(b, count, kBlock);
      warp.each(size, [&](std::size_t i) { rotated[first + i] = input[first + i]; });
      flip_signs(warp, draws, rotated, first, size);
      transform_pieces(warp, rotated + first, size);
    });
    base_->encode(call, rotated, inner);
    if (!scaled_) return;
    float* const decoded = rotated + count;
    fill(call.stream, decoded + count, 1, 0);  // Tuned kernels always look for a fault.
    base_->decode(call, inner,
                  {decoded, Target::kSet, reinterpret_cast<std::uint32_t*>(decoded + count)});
    Byte* const factors = body + base_->payload_bytes(count);
    const bool nearest = nearest_;
    for_each(call.stream, groups_of(count, kBlock), [=] TERSUM_PASS(std::size_t b) {
      double both = 0, own = 0;
      for (std::size_t i = 0; i < size_of_group(b, count, kBlock); ++i) {
        const double y = rotated[b * kBlock + i], q = decoded[b * kBlock + i];
        both += y * q;
        own += nearest ? q * q : y * y;
      }
      const float factor =
          both == 0 ? 1.0f : with_usual_nan(static_cast<float>(nearest ? both / own : own / both));
      memcpy(factors + b * sizeof(float), &factor, sizeof(float));
    });
  }

  void check_body(const Call& call, const Byte* body, std::uint32_t* fault) const override {
    base_->check(call, reinterpret_cast<const std::byte*>(body), fault);
  }

  void decode_body(const Call& call, const Byte* body, const Target& target) const override {
    const std::size_t count = call.count;
    float* const values = reinterpret_cast<float*>(call.workspace);
    base_->decode(call, reinterpret_cast<const std::byte*>(body),
                  {values, Target::kSet, target.fault});
    const Byte* const factors = scaled_ ? body + base_->payload_bytes(count) : nullptr;
    const Draws draws(call.context, Purpose::Rotation);
    for_each_by_warp(call.stream, groups_of(count, kBlock), [=] TERSUM_PASS(std::size_t b) {
      if (is_stopped(target)) return;
      const Warp warp;
      const std::size_t first = b * kBlock, size = size_of_group(b, count, kBlock);
      if (factors != nullptr) {
        const float factor = read<float>(factors + b * sizeof(float));
        warp.each(size, [&](std::size_t i) { values[first + i] *= factor; });
      }
      transform_pieces(warp, values + first, size);
      flip_signs(warp, draws, values, first, size);
      warp.each(size, [&](std::size_t i) { put(target, first + i, values[first + i]); });
    });
  }

 private:
  std::unique_ptr<Coder> base_;
  bool scaled_, nearest_;
};

}  // namespace tersum::gpu::twins
