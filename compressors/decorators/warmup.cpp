// +warmup=n: in the first n steps gradients are summed as they are. Early gradients change fast, and methods
// that remember something know nothing yet.
//
// Source     Seide et al., Interspeech 2014, begin with full precision; so do users of PowerSGD.
#include <string>

#include "compressors/around_method.hpp"
#include "compressors/decorators.hpp"
#include "compressors/recipe.hpp"
#include "tersum/rounds.hpp"

namespace tersum::compressors {
namespace {

CompressorTraits warmed(CompressorTraits traits, std::uint64_t steps) {
  traits.dense_steps = steps;
  return traits;
}

class Warmed final : public AroundMethod {
 public:
  Warmed(std::shared_ptr<const Compressor> base, std::string spec, std::uint64_t steps)
      : AroundMethod(base, std::move(spec), warmed(base->traits(), steps)) {}

  std::unique_ptr<CompressorState> make_state(std::size_t count) const override {
    return base().make_state(count);
  }
  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const override {
    return base().compress(input, context, state, payload);
  }
  void receive(std::span<float> result, const SliceContext& context,
               CompressorState* state) const override {
    base().receive(result, context, state);
  }
  std::shared_ptr<const Compressor> reducer() const override { return base().reducer(); }
};

class WarmedRounds final : public RoundsCompressor, public HasRecipe {
 public:
  WarmedRounds(std::shared_ptr<const RoundsCompressor> base, std::string spec, std::uint64_t steps)
      : base_(std::move(base)), spec_(std::move(spec)), traits_(warmed(base_->traits(), steps)) {}

  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return spec_; }
  Rounds exchange(Contribution part) const override { return base_->exchange(part); }
  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const override {
    return base_->make_shaped_state(shape);
  }

  void describe(Recipe& recipe) const override { recipe = recipe_of(*base_); }

 private:
  std::shared_ptr<const RoundsCompressor> base_;
  std::string spec_;
  CompressorTraits traits_;
};

}  // namespace

std::shared_ptr<const Compressor> with_warmup(std::shared_ptr<const Compressor> base,
                                              std::uint64_t steps) {
  std::string spec = base->spec() + "+warmup=" + std::to_string(steps);
  if (auto in_rounds = std::dynamic_pointer_cast<const RoundsCompressor>(base))
    return std::make_shared<WarmedRounds>(std::move(in_rounds), std::move(spec), steps);
  return std::make_shared<Warmed>(std::move(base), std::move(spec), steps);
}

}  // namespace tersum::compressors
