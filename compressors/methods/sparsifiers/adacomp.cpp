// adacomp: in every bin the elements that come near its largest one, as plus or minus one value.
//
// Operator   With the residual r and the gradient g: G = r + g, H = G + (factor - 1) g. Of each bin
//            of `bin` elements those with |H_i| >= m are sent, m = max|G| of the bin, as s with the
//            sign of G_i; s is the mean of all m. The new residual is G - C(G). Bins of zeros send
//            nothing.
// Source     Chen et al., "AdaComp: adaptive residual gradient compression for data-parallel
//            distributed training", AAAI 2018 (arXiv 1712.02679), algorithm 2. Bins of 50 for
//            convolutions, of 500 for other layers.
// Deviation  indices are in the shortest of three codes, not in 8 or 16 bits with the value.
// Wire       see selecting_method.hpp, with two groups: s, -s
// Size       16 + 20 + the indices; how many there are depends on the gradient
// Bias       neither; it has error feedback of its own
// Exchange   sparse merge
#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/methods/selecting_method.hpp"
#include "compressors/recipe.hpp"
#include "compressors/state/step_buffers.hpp"
#include "compressors/text.hpp"

namespace tersum::compressors {
namespace {

class AdaComp final : public SelectingMethod, public HasRecipe {
 public:
  AdaComp(std::size_t bin, double factor)
      : SelectingMethod({.name = "adacomp",
                         .wire_id = wire_id::kAdaComp,
                         .bias = Bias::Neither,
                         .block_count = 0,
                         .feeds_back = false,
                         .keeps_gradients = true},
                        "adacomp:bin=" + std::to_string(bin) + ",factor=" + number_text(factor), 2),
        bin_(bin),
        factor_(static_cast<float>(factor)) {}

  std::unique_ptr<CompressorState> make_state(std::size_t count) const override {
    return std::make_unique<StepBuffers>(1, count, nullptr);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const override {
    StepBuffers& buffers = checked_state(state, spec(), context.offset, input.size());
    const std::span<float> sum(buffers.next(0, context.offset), input.size());
    kernels::add(input.data(), 1, buffers.current(0, context.offset), sum.data(), sum.size());
    const std::size_t bytes = encode_on_host(sum, input.data(), context, payload);
    decompress_add(payload.first(bytes), context, -1.0f, sum);
    kernels::zero_nonfinite(sum.data(), sum.size());
    buffers.mark_written(context.offset, sum.size());
    return bytes;
  }

  PassLimits limits(std::size_t count) const override {
    return {SelectingMethod::limits(count).elements, bins(count)};
  }

  void describe(Recipe& recipe) const override { recipe.residual = Recipe::Residual::Full; }

 private:
  std::size_t bins(std::size_t count) const { return (count + bin_ - 1) / bin_; }
  Most most(std::size_t count) const override { return {0, count}; }

  Rounds select(const Encoding& call, const Tally&, Selected& selected) const override {
    Entries chosen;
    double tops = 0;
    call.passes.choose(call.x, ByBins{bin_, factor_ - 1, call.gradient, &tops}, chosen);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    const auto all = static_cast<double>(bins(call.x.size()));
    selected.group_by_sign(chosen, static_cast<float>(tops / all));
  }

  std::size_t bin_;
  float factor_;
};

}  // namespace

std::shared_ptr<const Compressor> make_adacomp(SpecParameters& parameters) {
  const auto bin = static_cast<std::size_t>(parameters.get_integer("bin", 500, 2, 16384));
  return std::make_shared<AdaComp>(bin, parameters.get_double("factor", 2, 1, 10));
}

}  // namespace tersum::compressors
