#include "compressors/feedback.hpp"

#include "compressors/rounds/method.hpp"

namespace tersum::compressors {
namespace {

/// Memory: CarriedInFull or CarriedInSmall.
template <class Memory>
class FeedbackInRounds final : public RoundsMethod, public HasRecipe {
 public:
  FeedbackInRounds(std::shared_ptr<const RoundsCompressor> base, const FeedbackOptions& options)
      : RoundsMethod(with_state(base->traits()), base->spec() + options.text()),
        base_(std::move(base)),
        factors_(options.factors()) {}

  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const override {
    return Memory::make_state(element_count(shape), factors_, base_->make_shaped_state(shape));
  }

  Rounds exchange(Contribution part) const override {
    Memory carried(part.state, spec(), part.input, part.context, factors_);
    // What is to be sent; the method takes off what arrives.
    const std::span<float> rest = carried.room();
    carried.add(0, rest);
    Contribution inner = part;
    inner.input = inner.rest = rest;
    inner.velocity = carried.velocity();
    inner.state = carried.inner();
    for (Rounds rounds = base_->exchange(inner); rounds.next();) co_yield rounds.round();
    carried.keep(0, rest, nullptr);
    carried.finish();
  }

  void describe(Recipe& recipe) const override {
    recipe = recipe_with_feedback<Memory>(*base_, factors_);
  }

 private:
  static CompressorTraits with_state(CompressorTraits traits) {
    traits.keeps_gradients = true;
    return traits;
  }

  std::shared_ptr<const RoundsCompressor> base_;
  FeedbackFactors factors_;
};

}  // namespace

std::shared_ptr<const Compressor> with_feedback_in_rounds(
    std::shared_ptr<const RoundsCompressor> base, const FeedbackOptions& options) {
  if (options.small)
    return std::make_shared<FeedbackInRounds<CarriedInSmall>>(std::move(base), options);
  return std::make_shared<FeedbackInRounds<CarriedInFull>>(std::move(base), options);
}

}  // namespace tersum::compressors
