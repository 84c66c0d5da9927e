// dryden: the largest positive and the largest negative elements, as the mean of either.
//
// Operator   Of n' positive elements the k' = max(1, ratio * n' rounded half up) largest are sent
//            as their mean, and the negative ones likewise. Of equal elements the lowest index is
//            sent.
// Source     Dryden et al., "Communication quantization for data-parallel training of deep neural
//            networks", MLHPC 2016, section 3.3.
// Wire       see selecting_method.hpp, with two groups: positive, negative
// Size       16 + 20 + the indices: about 3 + log2(1 / ratio) bits an element that is sent
// Bias       contractive: ||C(x) - x||^2 = ||x||^2 - k' m'^2 - k'' m''^2 with the means m' and m''
// Exchange   sparse merge
#include "compressors/methods.hpp"
#include "compressors/methods/selecting_method.hpp"

namespace tersum::compressors {
namespace {

class Dryden final : public SelectingMethod {
 public:
  explicit Dryden(KeepRule rule)
      : SelectingMethod({.name = "dryden",
                         .wire_id = wire_id::kDryden,
                         .bias = Bias::Contractive,
                         .block_count = 0},
                        "dryden:" + to_string(rule), 2, rule, {Term::Positive, Term::Negative}) {}

 private:
  Most most(std::size_t count) const override { return {0, rule_.kept(count)}; }

  Rounds select(const Encoding& call, const Tally& whole, Selected& selected) const override {
    Entries positive, negative;
    call.passes.choose(call.x, ByRank{rule_.kept(whole.count(Term::Positive)), Side::Positive},
                       positive);
    call.passes.choose(call.x, ByRank{rule_.kept(whole.count(Term::Negative)), Side::Negative},
                       negative);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    selected.groups = {Selected::as_mean(positive), Selected::as_mean(negative)};
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_dryden(SpecParameters& parameters) {
  return std::make_shared<Dryden>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
