// gaussiank: the elements above a threshold that the normal distribution gives; about as many as
// asked for.
//
// Operator   With mean m and deviation s of x, t = m + z s, where a normal number is beyond +-z
//            with probability k / n (k as for topk). At most four times: if less than 2/3 k
//            elements have |x| >= t, t is halved; if more than 4/3 k have, it is multiplied by 1.5.
//            The elements that reach t are sent; if those are less than k / 2 or more than 2 k, the
//            k largest are.
// Source     Shi et al., "Understanding top-k sparsification in distributed deep learning" (arXiv
//            1911.08772), algorithm 1.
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

// z such that a normal number is beyond +-z with the given probability.
double two_sided_quantile(double probability) {
  double low = 0, high = 40;
  for (int round = 0; round < 60; ++round) {
    const double middle = (low + high) / 2;
    (std::erfc(middle / std::sqrt(2.0)) > probability ? low : high) = middle;
  }
  return low;
}

class GaussianK final : public SelectingMethod {
 public:
  explicit GaussianK(KeepRule rule)
      : SelectingMethod({.name = "gaussiank",
                         .wire_id = wire_id::kGaussianK,
                         .bias = Bias::Contractive,
                         .block_count = 0},
                        "gaussiank:" + to_string(rule), 0, rule,
                        {Term::Value, Term::ExcessSquare}) {}

 private:
  Most most(std::size_t count) const override { return {2 * rule_.kept(count), 0}; }

  Rounds select(const Encoding& call, const Tally& whole, Selected& selected) const override {
    const std::size_t kept = rule_.kept(call.x.size());
    const auto size = static_cast<double>(call.x.size());
    const double mean = whole[Term::Value] / size;
    const double deviation =
        std::sqrt(std::max(0.0, whole[Term::ExcessSquare] / size - mean * mean));
    const double share = static_cast<double>(kept) / size;
    auto threshold =
        static_cast<float>(std::max(0.0, mean + two_sided_quantile(share) * deviation));
    std::size_t found = 0;
    for (int changes = 0;; ++changes) {
      Tally above;
      call.passes.tally(call.x, Terms{Term::Reaches}, threshold, above);
      while (call.passes.are_pending()) co_yield kWaitForPasses;
      found = above.count(Term::Reaches);
      const bool too_few = 3 * found < 2 * kept, too_many = 3 * found > 4 * kept;
      if (changes == 4 || (!too_few && !too_many)) break;
      threshold *= too_few ? 0.5f : 1.5f;
    }
    choose_about(call, threshold, found, kept, selected.exact);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_gaussiank(SpecParameters& parameters) {
  return std::make_shared<GaussianK>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
