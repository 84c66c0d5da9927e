// threshold: plus or minus tau for every element whose magnitude is at least tau.
//
// Operator   C(x)_i = tau with the sign of x_i if |x_i| >= tau, else 0
// Source     Strom, "Scalable distributed DNN training using commodity GPU cloud computing",
//            Interspeech 2015. Its residuals are "+ef"; at most one tau is sent in a step.
// Wire       see selecting_method.hpp, with two groups: tau, -tau
// Size       16 + 20 + the indices: about 3 + log2(1 / p) bits an element if a share p is sent; at
//            most 0.33 bytes for every element
// Bias       neither: all elements may be below tau. None is off by more than itself
// Exchange   sparse merge
#include "compressors/methods.hpp"
#include "compressors/methods/selecting_method.hpp"
#include "compressors/text.hpp"

namespace tersum::compressors {
namespace {

class Threshold final : public SelectingMethod {
 public:
  explicit Threshold(double tau)
      : SelectingMethod({.name = "threshold",
                         .wire_id = wire_id::kThreshold,
                         .bias = Bias::Neither,
                         .block_count = 1},
                        "threshold:tau=" + number_text(tau), 2),
        tau_(static_cast<float>(tau)) {}

 private:
  Most most(std::size_t count) const override { return {0, count}; }

  Rounds select(const Encoding& call, const Tally&, Selected& selected) const override {
    Entries chosen;
    call.passes.choose(call.x, ByThreshold{tau_, call.x.size()}, chosen);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    selected.group_by_sign(chosen, tau_);
  }

  float tau_;
};

}  // namespace

std::shared_ptr<const Compressor> make_threshold(SpecParameters& parameters) {
  return std::make_shared<Threshold>(parameters.get_double("tau", 1e-3, 1e-30, 1e30));
}

}  // namespace tersum::compressors
