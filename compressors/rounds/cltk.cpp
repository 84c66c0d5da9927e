// cltk: the elements that one rank finds the largest, of all ranks.
//
// Operator   The leader of step t is rank t mod N. Its k largest magnitudes give the indices; all ranks
//            send their elements there. Of equal magnitudes the lowest index counts.
// Source     Chen et al., "ScaleCom: scalable sparsified gradient compression for
//            communication-efficient distributed training", NeurIPS 2020 (arXiv 2104.11125): cyclic
//            local top-k.
// Rounds     1. the leader's indices to all: Elias-Fano, as for topk     2. sum of k fp32
// Bias       contractive for the leader; needs +ef
#include <algorithm>
#include <limits>

#include "compressors/methods.hpp"
#include "compressors/rounds/entries.hpp"
#include "compressors/rounds/owners.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/wire/elias_fano.hpp"

namespace tersum::compressors {
namespace {

class CltK final : public EntriesMethod {
 public:
  explicit CltK(KeepRule rule)
      : EntriesMethod(
            {.name = "cltk", .wire_id = wire_id::kCltK, .bias = Bias::Contractive, .sparse = true},
            "cltk:" + to_string(rule)),
        rule_(rule) {}

  PassLimits limits(std::size_t count, int) const override { return {2 * rule_.kept(count)}; }

  Rounds exchange_by(Passes& passes, Contribution part, MomentumArrays) const override {
    const std::size_t count = part.input.size();
    const EliasFanoLayout layout(count, rule_.kept(count));
    if (count == 0) co_return;
    const int leader = static_cast<int>(part.context.step % static_cast<std::uint64_t>(part.ranks));
    Entries entries;
    Tally input;
    passes.tally(part.input, Terms{Term::Nonfinite}, 0, input);
    if (part.rank == leader) passes.choose(part.input, ByRank{layout.kept()}, entries);
    while (passes.are_pending()) co_yield kWaitForPasses;
    std::vector<std::byte> packed(layout.bytes());
    Mail mail;
    if (part.rank == leader) {
      EliasFanoWriter writer(layout, packed.data());
      for (const Element& one : entries) writer.put(one.position);
      writer.finish();
      for (int r = 0; r < part.ranks; ++r)
        if (r != leader) mail.send(r, packed);
    } else {
      mail.receive(leader, packed.size());
    }
    co_yield mail.round();
    if (part.rank != leader) {
      std::ranges::copy(message_of(mail, leader, packed.size(), traits()), packed.begin());
      if (!valid_elias_fano(layout, packed))
        refuse_payload(traits(), "indices are not k increasing numbers below count");
      entries.resize(layout.kept());
      EliasFanoReader reader(layout, packed);
      for (Element& one : entries) one.position = static_cast<std::uint32_t>(reader.next());
      passes.pick(part.input, entries);
    }
    while (passes.are_pending()) co_yield kWaitForPasses;

    passes.put(entries, taken_off(part));
    std::vector<float> values(entries.size());
    std::ranges::transform(entries, values.begin(), &Element::value);
    // The leader does not know of a NaN of others.
    if (input[Term::Nonfinite] > 0) values[0] = std::numeric_limits<float>::quiet_NaN();
    co_yield Reduce(std::span(values));
    for (std::size_t i = 0; i < values.size(); ++i) entries[i].value = values[i];
    set_sum(passes, part, entries);
  }

 private:
  KeepRule rule_;
};

}  // namespace

std::shared_ptr<const Compressor> make_cltk(SpecParameters& parameters) {
  return std::make_shared<CltK>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
