// Base of what remembers something around a method, whose payloads it sends.
#pragma once

#include <memory>
#include <string>

#include "compressors/recipe.hpp"
#include "compressors/run_decoder.hpp"
#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// Does all but compress() and the state as the method does it.
class AroundMethod : public Compressor, public RunwiseMethod, public HasRecipe {
 public:
  const Compressor& base() const noexcept { return *base_; }
  const CompressorTraits& traits() const noexcept final { return traits_; }
  std::string spec() const final { return spec_; }
  std::size_t max_payload_bytes(std::size_t count) const final {
    return base_->max_payload_bytes(count);
  }
  std::size_t column_bytes(std::size_t count, std::uint32_t columns) const final {
    return base_->column_bytes(count, columns);
  }
  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const final {
    base_->decompress(payload, context, output);
  }
  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const final {
    base_->decompress_add(payload, context, scale, accumulator);
  }
  std::unique_ptr<RunDecoder> open_runs(std::span<const std::byte> payload,
                                        const SliceContext& context,
                                        std::size_t count) const final {
    return compressors::open_runs(*base_, payload, context, count);
  }
  void clear_sent(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> values) const final {
    base_->clear_sent(payload, context, values);
  }

  void describe(Recipe& recipe) const override { recipe = recipe_of(*base_); }

 protected:
  AroundMethod(std::shared_ptr<const Compressor> base, std::string spec, CompressorTraits traits)
      : base_(std::move(base)), spec_(std::move(spec)), traits_(traits) {}

 private:
  std::shared_ptr<const Compressor> base_;
  std::string spec_;
  CompressorTraits traits_;
};

}  // namespace tersum::compressors
