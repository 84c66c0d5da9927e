// sidco: the elements above a threshold that a fitted distribution gives; about as many as asked
// for.
//
// Operator   The threshold t starts at 0 and rises in stages. Each stage leaves a share d of the
//            elements that reach t: 1/4, and in the last stage what is missing to `ratio`. With the
//            mean m and the variance v of |x| - t over them, t grows by
//              fit=exponential   m ln(1 / d)
//              fit=pareto        b / s (d^-s - 1) with s = (1 - m^2 / v) / 2, b = m (m^2 / v + 1) /
//                                2
//            All elements that reach the last t are sent; if those are less than k / 2 or more than
//            2 k (k as for topk), the k largest are.
// Source     Abdelmoniem et al., "An efficient statistical-based gradient compression technique for
//            distributed training systems", MLSys 2021 (arXiv 2101.10761), sections 2.3 and 2.4.
// Deviation  the number of stages follows from `ratio`; there it adapts over time.
// Wire       see selecting_method.hpp, without groups
// Size       16 + 4 + 4 for each element + the indices: as topk
// Bias       contractive: the largest elements are sent, at least k / 2
// Exchange   sparse merge
#include <algorithm>
#include <cmath>

#include "compressors/methods.hpp"
#include "compressors/methods/selecting_method.hpp"

namespace tersum::compressors {
namespace {

constexpr double kStage = 0.25;

class Sidco final : public SelectingMethod {
 public:
  Sidco(KeepRule rule, const std::string& fit)
      : SelectingMethod({.name = "sidco",
                         .wire_id = wire_id::kSidco,
                         .bias = Bias::Contractive,
                         .block_count = 0},
                        "sidco:" + to_string(rule) + ",fit=" + fit, 0, rule,
                        {Term::Excess, Term::ExcessSquare, Term::Reaches}),
        pareto_(fit == "pareto") {}

 private:
  Most most(std::size_t count) const override { return {2 * rule_.kept(count), 0}; }

  Rounds select(const Encoding& call, const Tally& whole, Selected& selected) const override {
    const std::size_t kept = rule_.kept(call.x.size());
    double left = static_cast<double>(kept) / static_cast<double>(call.x.size());
    float threshold = 0;
    Tally above = whole;
    for (; left < 1 && above[Term::Reaches] > 0; left /= kStage) {
      const double mean = above[Term::Excess] / above[Term::Reaches];
      const double variance = above[Term::ExcessSquare] / above[Term::Reaches] - mean * mean;
      threshold =
          std::max(0.0f, static_cast<float>(threshold + step(mean, variance, std::max(left, kStage))));
      Terms terms{Term::Reaches};
      if (left < kStage) terms = {Term::Excess, Term::ExcessSquare, Term::Reaches};
      call.passes.tally(call.x, terms, threshold, above);
      while (call.passes.are_pending()) co_yield kWaitForPasses;
    }
    choose_about(call, threshold, above.count(Term::Reaches), kept, selected.exact);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
  }

  // What the share `share` of a distribution that starts at 0 exceeds.
  double step(double mean, double variance, double share) const {
    const double ratio = variance > 0 ? mean * mean / variance : 1;
    const double shape = (1 - ratio) / 2;
    if (!pareto_ || std::fabs(shape) < 1e-6) return -mean * std::log(share);
    return mean * (ratio + 1) / 2 / shape * std::expm1(-shape * std::log(share));
  }

  bool pareto_;
};

}  // namespace

std::shared_ptr<const Compressor> make_sidco(SpecParameters& parameters) {
  const KeepRule rule = get_keep_rule(parameters);
  return std::make_shared<Sidco>(
      rule, parameters.get_choice("fit", "exponential", {"exponential", "pareto"}));
}

}  // namespace tersum::compressors
