// +ef21: ranks send how their gradients have changed, and add it to what they know of each other's.
//
// Operator   With gradient g, h what has been sent of this rank's gradients, and G the result of the step
//            before:
//              send C(g - h);   h' = h + C(g - h);   the result is G' = G + the average (or sum) over ranks
//            h and G are 0 at first. So G is the average of all h, and what C loses of a gradient that
//            stays becomes less with each step.
// Source     Richtarik et al., "EF21: a new, simpler, theoretically better, and practically faster error
//            feedback", NeurIPS 2021 (arXiv 2106.05203), algorithm 2. In recompress exchanges the owner of a
//            shard sends what it loses with the next step: this is EF21-BC of Fatkhullin et al. (arXiv
//            2110.03294), as the sum of its residual and the change is the difference that it encodes.
// State      h and G, fp32
#include <algorithm>

#include "compressors/around_method.hpp"
#include "compressors/decorators.hpp"
#include "compressors/feedback.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/recipe.hpp"
#include "compressors/state/step_buffers.hpp"

namespace tersum::compressors {
namespace {

using ef21::kResult;
using ef21::kSent;

class Ef21 final : public AroundMethod {
 public:
  /// `reducer`: `base` with plain feedback.
  Ef21(std::shared_ptr<const Compressor> base, std::shared_ptr<const Compressor> reducer)
      : AroundMethod(base, base->spec() + "+ef21", of_changes(reducer->traits())),
        reducer_(std::move(reducer)) {}

  std::unique_ptr<CompressorState> make_state(std::size_t count) const override {
    return std::make_unique<StepBuffers>(2, count, nullptr);
  }
  std::shared_ptr<const Compressor> reducer() const override { return reducer_; }

  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const override {
    const std::size_t offset = context.offset, count = input.size();
    StepBuffers& buffers = checked_state(state, spec(), offset, count);
    const float* const sent = buffers.current(kSent, offset);
    // The next result is not known yet: its memory has room for the change.
    const std::span<float> change(buffers.next(kResult, offset), count);
    kernels::add(input.data(), -1, sent, change.data(), count);
    const std::size_t bytes = base().compress(change, context, nullptr, payload);
    std::copy_n(buffers.current(kResult, offset), count, change.data());
    const std::span<float> next(buffers.next(kSent, offset), count);
    std::copy_n(sent, count, next.data());
    base().decompress_add(payload.first(bytes), context, 1, next);
    kernels::zero_nonfinite(next.data(), count);
    buffers.mark_written(offset, count);
    return bytes;
  }

  void receive(std::span<float> result, const SliceContext& context,
               CompressorState* state) const override {
    const std::size_t offset = context.offset, count = result.size();
    StepBuffers& buffers = checked_state(state, spec(), offset, count);
    float* const next = buffers.next(kResult, offset);
    kernels::add(result.data(), 1, buffers.current(kResult, offset), result.data(), count);
    std::ranges::copy(result, next);
    kernels::zero_nonfinite(next, count);
  }

  void describe(Recipe& recipe) const override {
    recipe = recipe_of(base());
    recipe.residual = Recipe::Residual::Changes;
  }

 private:
  static CompressorTraits of_changes(CompressorTraits traits) {
    traits.sends_changes = true;
    return traits;
  }

  std::shared_ptr<const Compressor> reducer_;
};

}  // namespace

std::shared_ptr<const Compressor> with_changes(std::shared_ptr<const Compressor> base) {
  if (base->traits().aggregation == Aggregation::Rounds) {
    throw Error(Code::InvalidArgument,
                base->spec() + " has rounds, which '+ef21' does not go with; take '+ef'");
  }
  auto reducer = with_feedback(base, {});
  return std::make_shared<Ef21>(std::move(base), std::move(reducer));
}

}  // namespace tersum::compressors
