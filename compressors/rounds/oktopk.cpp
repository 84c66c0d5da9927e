// oktopk: the largest sums of the ranks' largest elements, added by the owners of balanced regions.
//
// Operator   Each rank sends the elements that reach its threshold to the owners of their regions, who
//            add them. Sums that reach a common threshold are the result. Every 32 steps the thresholds
//            are chosen anew, such that k elements and k sums reach them; every 64 steps the regions,
//            such that each rank sends to all owners alike, on average over the ranks.
// Source     Li and Hoefler, "Near-optimal sparse allreduce for distributed deep learning", PPoPP 2022
//            (arXiv 2201.07598), algorithm 1.
// Deviation  Sums go from their owners to all as they are, without balancing their numbers first.
// Rounds     1. every 64 steps: sum of N - 1 fp64, the ends of regions     2. elements to the owners
//            (see entries.hpp)     3. every 32 steps: sums to all, for the common threshold     4. sums
//            that reach it to all
// Bias       contractive on one rank, in steps that choose thresholds; needs +ef
#include <algorithm>
#include <cmath>
#include <iterator>

#include "compressors/methods.hpp"
#include "compressors/rounds/entries.hpp"
#include "compressors/rounds/step_numbers.hpp"
#include "compressors/sparse_method.hpp"

namespace tersum::compressors {
namespace {

constexpr std::uint64_t kThresholdSteps = 32, kRegionSteps = 64;

std::uint32_t magnitude(double x) {
  return magnitude_bits(static_cast<float>(x));
}

/// The smallest magnitude among them; infinity if there are none.
double threshold_of(const Entries& entries) {
  double least = HUGE_VAL;
  for (const Element& one : entries)
    if (magnitude(one.value) <= magnitude(least)) least = std::fabs(one.value);
  return least;
}

Entries reaching(Entries entries, double threshold) {
  std::erase_if(entries,
                [&](const Element& one) { return magnitude(one.value) < magnitude(threshold); });
  return entries;
}

class OkTopK final : public EntriesMethod {
 public:
  explicit OkTopK(KeepRule rule)
      : EntriesMethod({.name = "oktopk",
                       .wire_id = wire_id::kOkTopK,
                       .bias = Bias::Contractive,
                       .sparse = true},
                      "oktopk:" + to_string(rule)),
        rule_(rule) {}

  std::unique_ptr<CompressorState> make_numbers() const override {
    return std::make_unique<StepNumbers>();
  }
  /// Any number of elements may reach an old threshold.
  PassLimits limits(std::size_t count, int) const override { return {count}; }

  Rounds exchange_by(Passes& passes, Contribution part, MomentumArrays) const override {
    const std::size_t count = part.input.size(), kept = rule_.kept(count);
    if (count == 0) co_return;
    auto* const state = dynamic_cast<StepNumbers*>(part.state);
    if (state == nullptr)
      throw Error(Code::InvalidArgument,
                  spec() + ": the exchange needs the state that was made for it");
    // The own threshold, the common one, the ends of all regions but the last.
    const auto ranks = static_cast<std::size_t>(part.ranks);
    std::vector<double>& numbers = state->next();
    numbers = state->current();
    const bool is_new = numbers.size() != 1 + ranks;
    if (is_new) numbers.assign(1 + ranks, 0);
    const std::uint64_t step = part.context.step;
    const bool chooses = is_new || step % kThresholdSteps == 0;

    Entries own;
    if (chooses)
      passes.choose(part.input, ByRank{kept}, own);
    else
      passes.choose(part.input, ByThreshold{static_cast<float>(numbers[0]), count}, own);
    while (passes.are_pending()) co_yield kWaitForPasses;
    if (chooses) numbers[0] = threshold_of(own);
    if (is_new || step % kRegionSteps == 0) {
      const auto ends = std::span(numbers).subspan(2);
      for (std::size_t r = 0; r < ends.size(); ++r)
        ends[r] = own.empty() ? static_cast<double>(count * (r + 1) / ranks)
                              : static_cast<double>(own[own.size() * (r + 1) / ranks].position);
      co_yield Reduce(ends);
      for (double& end : ends) end = std::floor(end / static_cast<double>(ranks));
    }

    Entries sums;
    for (Rounds rounds = add_by_owners(part, own, std::span(numbers).subspan(2), sums);
         rounds.next();)
      co_yield rounds.round();
    if (chooses) {
      Entries all;
      for (Rounds rounds = collect(part, sums, all); rounds.next();) co_yield rounds.round();
      Entries rest;
      numbers[1] = threshold_of(largest(all, kept, rest));
    }
    Entries result;
    for (Rounds rounds = collect(part, reaching(sums, numbers[1]), result); rounds.next();)
      co_yield rounds.round();
    Entries arrived;
    std::ranges::set_intersection(own, result, std::back_inserter(arrived), {}, &Element::position,
                                  &Element::position);
    passes.put(arrived, taken_off(part));
    while (passes.are_pending()) co_yield kWaitForPasses;
    set_sum(passes, part, result);
    state->mark_written();
  }

 private:
  /// The own region's sums, in rank order.
  Rounds add_by_owners(Contribution part, const Entries& own, std::span<const double> ends,
                       Entries& sums) const {
    const std::size_t count = part.input.size();
    std::vector<std::vector<std::byte>> outbox;
    Entries mine;
    std::size_t i = 0;
    for (int r = 0; r < part.ranks; ++r) {
      Entries region;
      const double end = r + 1 < part.ranks ? ends[static_cast<std::size_t>(r)] : HUGE_VAL;
      for (; i < own.size() && static_cast<double>(own[i].position) < end; ++i)
        region.push_back(own[i]);
      outbox.push_back(pack(region, count));
      if (r == part.rank) mine = std::move(region);
    }
    Mail mail;
    for (int d = 1; d < part.ranks; ++d) {
      const int to = (part.rank + d) % part.ranks;
      mail.send(to, outbox[static_cast<std::size_t>(to)]);
      mail.receive((part.rank + part.ranks - d) % part.ranks, most_packed_bytes(count));
    }
    co_yield mail.round();
    for (int r = 0; r < part.ranks; ++r)
      sums = merge(sums, r == part.rank ? mine : unpack(mail.from(r), count, traits()));
  }

  /// Everybody's entries, which are of different regions.
  Rounds collect(Contribution part, Entries own, Entries& all) const {
    const std::size_t count = part.input.size();
    const std::vector<std::byte> packed = pack(own, count);
    Mail mail;
    mail.gather(part, packed, most_packed_bytes(count));
    co_yield mail.round();
    for (int r = 0; r < part.ranks; ++r)
      all = merge(all, r == part.rank ? own : unpack(mail.from(r), count, traits()));
  }

  KeepRule rule_;
};

}  // namespace

std::shared_ptr<const Compressor> make_oktopk(SpecParameters& parameters) {
  return std::make_shared<OkTopK>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
