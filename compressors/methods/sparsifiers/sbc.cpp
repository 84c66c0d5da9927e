// sbc: the largest elements of one sign, all as their mean.
//
// Operator   m' = mean of the k largest elements, m'' = mean magnitude of the k smallest; elements
//            of the other sign do not count. If m' >= m'' the former are sent as m', else the
//            latter as -m''. k as for topk.
// Source     Sattler et al., "Sparse binary compression: towards distributed deep learning with
//            minimal communication", IJCNN 2019 (arXiv 1805.08768), algorithm 2.
// Deviation  indices are in the shortest of three codes, not in Golomb's: it is within half a bit
//            of that.
// Wire       see selecting_method.hpp, with one group
// Size       16 + 12 + the indices: about 2 + log2(1 / ratio) bits an element that is sent
// Bias       contractive: ||C(x) - x||^2 = ||x||^2 - k m^2
// Exchange   sparse merge
#include "compressors/methods.hpp"
#include "compressors/methods/selecting_method.hpp"

namespace tersum::compressors {
namespace {

class Sbc final : public SelectingMethod {
 public:
  explicit Sbc(KeepRule rule)
      : SelectingMethod(
            {.name = "sbc", .wire_id = wire_id::kSbc, .bias = Bias::Contractive, .block_count = 0},
            "sbc:" + to_string(rule), 1, rule) {}

  PassLimits limits(std::size_t count) const override {
    return {SelectingMethod::limits(count).elements + rule_.kept(count)};  // it looks at both sides
  }

 private:
  Most most(std::size_t count) const override { return {0, rule_.kept(count)}; }

  Rounds select(const Encoding& call, const Tally&, Selected& selected) const override {
    const std::size_t k = rule_.kept(call.x.size());
    Entries positive, negative;
    call.passes.choose(call.x, ByRank{k, Side::Positive}, positive);
    call.passes.choose(call.x, ByRank{k, Side::Negative}, negative);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    auto& [sent, other] = selected.groups;  // only the first group is written
    sent = Selected::as_mean(positive);
    other = Selected::as_mean(negative);
    if (sent.value < -other.value) sent = std::move(other);
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_sbc(SpecParameters& parameters) {
  return std::make_shared<Sbc>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
