// gtopk: the largest magnitudes of sums, which ranks merge in a tree.
//
// Operator   Each rank takes its k largest magnitudes. In round j a rank whose number has bit j as its
//            lowest hands its elements to the rank 2^j below, which adds them to its own and keeps the
//            k largest sums. Rank 0's are the result.
// Source     Shi et al., "A distributed synchronous SGD algorithm with global top-k sparsification for
//            low bandwidth networks", ICDCS 2019 (arXiv 1901.04359), algorithms 2 to 4.
// Deviation  What a merge drops stays with the rank that merges, not with those it came from. So
//            nothing is lost, also where a dropped element comes back on another branch.
// Rounds     ceil(log2(N)) up the tree, as many down: k elements (see entries.hpp)
// Bias       contractive on one rank; needs +ef
#include <bit>

#include "compressors/methods.hpp"
#include "compressors/rounds/entries.hpp"
#include "compressors/rounds/owners.hpp"
#include "compressors/sparse_method.hpp"

namespace tersum::compressors {
namespace {

class GTopK final : public EntriesMethod {
 public:
  explicit GTopK(KeepRule rule)
      : EntriesMethod({.name = "gtopk",
                       .wire_id = wire_id::kGTopK,
                       .bias = Bias::Contractive,
                       .sparse = true},
                      "gtopk:" + to_string(rule)),
        rule_(rule) {}

  /// It puts its own entries, what each merge drops, and the result.
  PassLimits limits(std::size_t count, int ranks) const override {
    const auto merges = static_cast<std::size_t>(std::bit_width(static_cast<unsigned>(ranks - 1)));
    return {(2 + merges) * rule_.kept(count)};
  }

  Rounds exchange_by(Passes& passes, Contribution part, MomentumArrays) const override {
    const std::size_t count = part.input.size(), kept = rule_.kept(count);
    const std::size_t bytes = packed_bytes(kept, count);
    Entries entries;
    passes.choose(part.input, ByRank{kept}, entries);
    while (passes.are_pending()) co_yield kWaitForPasses;
    passes.put(entries, taken_off(part));

    int distance = 1;
    for (; distance < part.ranks; distance *= 2) {
      const auto [sends, receives] = neighbours(part, distance);
      const std::vector<std::byte> packed = pack(entries, count);
      Mail mail;
      if (sends) mail.send(part.rank - distance, packed);
      if (receives) mail.receive(part.rank + distance, bytes);
      co_yield mail.round();
      if (!receives) continue;
      const Entries theirs =
          unpack(message_of(mail, part.rank + distance, bytes, traits()), count, traits());
      Entries dropped;
      entries = largest(merge(entries, theirs), kept, dropped);
      passes.put(dropped, {taken_off(part).values, Destination::kAdd});
    }
    while ((distance /= 2) > 0) {
      const auto [receives, sends] = neighbours(part, distance);
      const std::vector<std::byte> packed = pack(entries, count);
      Mail mail;
      if (sends) mail.send(part.rank + distance, packed);
      if (receives) mail.receive(part.rank - distance, bytes);
      co_yield mail.round();
      if (receives)
        entries = unpack(message_of(mail, part.rank - distance, bytes, traits()), count, traits());
    }
    set_sum(passes, part, entries);
  }

 private:
  struct Neighbours {
    bool below, above;  ///< at this distance, in this round of the tree
  };
  static Neighbours neighbours(const Contribution& part, int distance) {
    return {part.rank % (2 * distance) == distance,
            part.rank % (2 * distance) == 0 && part.rank + distance < part.ranks};
  }

  KeepRule rule_;
};

}  // namespace

std::shared_ptr<const Compressor> make_gtopk(SpecParameters& parameters) {
  return std::make_shared<GTopK>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
