// wangni: every element with a probability in proportion to its magnitude, and more for it.
//
// Operator   p_i = min(1, |x_i| / t), with t such that the p_i add up to k (as for topk): C(x)_i =
//            x_i if p_i = 1, else t with the sign of x_i with probability p_i, else 0. t starts at
//            the sum of |x| divided by k; then, as long as it grows smaller and at most 8 times, it
//            is what is left of the sum without the elements that reach it, divided by what is left
//            of k.
// Source     Wangni et al., "Gradient sparsification for communication-efficient distributed
//            optimization", NeurIPS 2018 (arXiv 1710.09854), section 3 and algorithm 3: of all
//            unbiased choices of k elements on average this one has the least variance.
// Wire       see selecting_method.hpp, with two groups: t, -t
// Size       about 16 + 20 + the indices, and 4 for each element with p_i = 1
// Bias       unbiased, variance |x_i| (t - |x_i|) for p_i < 1, else 0
// Exchange   sparse merge
#include <algorithm>

#include "compressors/methods.hpp"
#include "compressors/methods/selecting_method.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

class Wangni final : public SelectingMethod {
 public:
  explicit Wangni(KeepRule rule)
      : SelectingMethod({.name = "wangni",
                         .wire_id = wire_id::kWangni,
                         .bias = Bias::Unbiased,
                         .block_count = 0,
                         .randomised = true,
                         .feeds_back = false},
                        "wangni:" + to_string(rule), 2, rule, {Term::Excess}) {}

 private:
  // More than twice the expected number come up with a probability below 2^-90.
  Most most(std::size_t count) const override {
    const std::size_t kept = rule_.kept(count);
    return {kept + 1, 2 * kept + 64};
  }

  Rounds select(const Encoding& call, const Tally& whole, Selected& selected) const override {
    const std::size_t count = call.x.size();
    const auto kept = static_cast<double>(rule_.kept(count));
    auto size = static_cast<float>(whole[Term::Excess] / kept);
    if (size == 0) co_return;
    Tally split;
    for (int changes = 0;; ++changes) {
      const Terms terms{Term::Below, Term::Reaches};
      call.passes.tally(call.x, terms, size, split);
      while (call.passes.are_pending()) co_yield kWaitForPasses;
      const double left = kept - split[Term::Reaches];
      const auto next = static_cast<float>(left > 0 ? split[Term::Below] / left : 0);
      if (changes == 8 || !(next > 0 && next < size)) break;
      size = next;
    }
    const Most all = most(count);
    if (const std::size_t certain = split.count(Term::Reaches); certain > 0)
      call.passes.choose(call.x, ByThreshold{size, std::min(certain, all.exact)}, selected.exact);
    const ByChance chance{size, draw_stream(call.context, Purpose::Selection), call.context.offset,
                          std::min(all.group, count)};
    Entries drawn;
    call.passes.choose(call.x, chance, drawn);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    selected.group_by_sign(drawn, size);
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_wangni(SpecParameters& parameters) {
  return std::make_shared<Wangni>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
