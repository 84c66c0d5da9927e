// dgc: the largest magnitudes, with all that "Deep gradient compression" does about the rest.
//
// Operator   With the gradient g, on N ranks:
//              g is scaled down to the norm clip / sqrt(N) if it is longer (local clipping)
//              u = m u + g;  v = v + u (momentum correction)
//              the k largest magnitudes of v are sent; u = v = 0 there (masking)
//            In the first `warmup` steps k is larger: a quarter of the elements, then a sixteenth, a
//            64th and a 256th, each for a quarter of these steps.
// Source     Lin et al., "Deep gradient compression: reducing the communication bandwidth for
//            distributed training", ICLR 2018 (arXiv 1712.01887), sections 3.1 to 3.3. k elements are
//            found exactly, not from a sample. The norm is that of this gradient alone.
// Rounds     1. k elements to everybody (see entries.hpp); or a sum of all elements, if that is fewer
//            bytes
// Bias       contractive. It has its own error feedback. The optimizer must not apply momentum
#include <algorithm>
#include <cmath>

#include "compressors/methods.hpp"
#include "compressors/rounds/entries.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/text.hpp"

namespace tersum::compressors {
namespace {

struct DgcOptions {
  KeepRule rule;
  double momentum, clip;
  std::uint64_t warmup;

  std::string text() const {
    return to_string(rule) + ",momentum=" + number_text(momentum) + ",clip=" + number_text(clip) +
           ",warmup=" + std::to_string(warmup);
  }
};

class Dgc final : public EntriesMethod {
 public:
  explicit Dgc(const DgcOptions& options)
      : EntriesMethod({.name = "dgc",
                       .wire_id = wire_id::kDgc,
                       .bias = Bias::Contractive,
                       .sparse = true,
                       .keeps_gradients = true,
                       .defines_update = true},
                      "dgc:" + options.text()),
        options_(options) {}

  bool has_arrays() const override { return true; }
  PassLimits limits(std::size_t count, int ranks) const override {
    return {kept(0, count) + most_summed(kept(0, count), count, ranks)};
  }

  Rounds exchange_by(Passes& passes, Contribution part, MomentumArrays arrays) const override {
    const std::size_t count = part.input.size();
    const std::span rest(arrays.rest_next, count), velocity(arrays.velocity_next, count);
    Tally gradient;
    if (options_.clip > 0) {
      passes.tally(part.input, Terms{Term::ExcessSquare}, 0, gradient);
      while (passes.are_pending()) co_yield kWaitForPasses;
    }
    passes.accumulate(part.input, clipping(std::sqrt(gradient[Term::ExcessSquare]), part.ranks),
                      static_cast<float>(options_.momentum), arrays);
    Entries entries;
    passes.choose(rest, ByRank{kept(part.context.step, count)}, entries);
    while (passes.are_pending()) co_yield kWaitForPasses;
    passes.put(entries, {rest.data(), Destination::kSubtract, velocity.data()});
    // What is not finite is the largest, so it is among the entries if there is any.
    if (!std::ranges::all_of(entries, [](const Element& one) { return std::isfinite(one.value); })) {
      passes.zero_nonfinite(rest);
      passes.zero_nonfinite(velocity);
    }
    for (Rounds rounds = sum_entries(passes, part, std::move(entries), traits()); rounds.next();)
      co_yield rounds.round();
  }

 private:
  float clipping(double norm, int ranks) const {
    const double most = options_.clip / std::sqrt(ranks);
    return norm > most ? static_cast<float>(most / norm) : 1;
  }

  std::size_t kept(std::uint64_t step, std::size_t count) const {
    const std::size_t final = options_.rule.kept(count);
    if (step >= options_.warmup) return final;
    const auto quarter = static_cast<int>(4 * step / options_.warmup);
    return std::max(final, KeepRule{.ratio = std::pow(0.25, quarter + 1)}.kept(count));
  }

  DgcOptions options_;
};

}  // namespace

std::shared_ptr<const Compressor> make_dgc(SpecParameters& parameters) {
  DgcOptions options;
  options.rule = get_keep_rule(parameters);
  if (!parameters.has("ratio") && !parameters.has("k")) options.rule.ratio = 0.001;
  options.momentum = parameters.get_double("momentum", 0.9, 0, 0.9999);
  options.clip = parameters.get_double("clip", 0, 0, 1e30);
  options.warmup =
      static_cast<std::uint64_t>(parameters.get_integer("warmup", 0, 0, std::int64_t{1} << 40));
  return std::make_shared<Dgc>(options);
}

}  // namespace tersum::compressors
