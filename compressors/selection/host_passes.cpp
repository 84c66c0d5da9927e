#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "compressors/kernels/kernels.hpp"
#include "compressors/selection/largest.hpp"
#include "compressors/selection/passes.hpp"

namespace tersum::compressors {
namespace {

/// Adds numbers in fp64, in the shape of kernels::absolute_sum().
class LaneSum {
 public:
  void add(float term) { lanes_[count_++ % lanes_.size()] += term; }
  double total() const {
    auto lanes = lanes_;
    for (std::size_t step = lanes.size() / 2; step > 0; step /= 2)
      for (std::size_t lane = 0; lane < step; ++lane) lanes[lane] += lanes[lane + step];
    return lanes[0];
  }

 private:
  std::array<double, 32> lanes_{};
  std::size_t count_ = 0;
};

/// Calls visit(first, count) for runs of `size` elements.
template <class Visit>
void for_each_run(std::size_t count, std::size_t size, const Visit& visit) {
  for (std::size_t first = 0; first < count; first += size)
    visit(first, std::min(size, count - first));
}

Element element_at(std::span<const float> x, std::size_t position) {
  return {static_cast<std::uint32_t>(position), x[position]};
}

class HostPasses final : public Passes {
 public:
  bool are_pending() override { return false; }

  void tally(std::span<const float> x, Terms terms, float threshold, Tally& sums) override {
    std::array<LaneSum, kTerms> all;
    for_each_run(x.size(), kTallyRun, [&](std::size_t first, std::size_t count) {
      for (unsigned t = 0; t < kTerms; ++t)
        if (terms.has(Term{t}))
          all[t].add(kernels::sum_terms(Term{t}, &x[first], threshold, count));
    });
    std::ranges::transform(all, sums.sums.begin(), &LaneSum::total);
  }

  void choose(std::span<const float> x, const ByRank& rule, Entries& chosen) override {
    chosen = select_elements(x, rule.k, rule.side);
  }

  void choose(std::span<const float> x, const ByThreshold& rule, Entries& chosen) override {
    chosen = select_reaching(x, rule.threshold);
    chosen.resize(std::min(chosen.size(), rule.most));
  }

  void choose(std::span<const float> x, const ByChance& rule, Entries& chosen) override {
    constexpr std::size_t kRun = 1024;
    // The high half of a draw rules most elements out, in a loop that becomes vector code.
    const float step = std::nextafter(rule.size * 0x1p-16f, 0.0f);
    std::array<std::uint16_t, 2 * kRun> draws;
    std::array<float, kRun> may_be_taken;
    std::array<std::uint32_t, kRun> found;
    chosen.clear();
    for_each_run(x.size(), kRun, [&](std::size_t first, std::size_t count) {
      draw_16(rule.draws, 2 * (rule.offset + first), std::span(draws).first(2 * count));
      for (std::size_t i = 0; i < count; ++i) {
        const float least = static_cast<float>(draws[2 * i + 1]) * step;
        may_be_taken[i] = magnitude_bits(least) <= magnitude_bits(x[first + i]) ? 1.0f : 0.0f;
      }
      const std::size_t size =
          kernels::select_at_least(may_be_taken.data(), 1, found.data(), count);
      for (const std::size_t i : std::span(found).first(size))
        if (rule.takes(x[first + i], draws[2 * i] | std::uint32_t{draws[2 * i + 1]} << 16))
          chosen.push_back(element_at(x, first + i));
    });
    chosen.resize(std::min(chosen.size(), rule.most));
  }

  void choose(std::span<const float> x, const ByBins& rule, Entries& chosen) override {
    std::vector<float> boosted(rule.bin);
    Positions found(rule.bin);
    LaneSum tops;
    chosen.clear();
    for_each_run(x.size(), rule.bin, [&](std::size_t first, std::size_t count) {
      const std::uint32_t top = kernels::max_magnitude(&x[first], count);
      tops.add(std::bit_cast<float>(top));
      if (top == 0) return;
      kernels::add(&x[first], rule.factor, rule.boost + first, boosted.data(), count);
      const std::size_t size = kernels::select_at_least(boosted.data(), top, found.data(), count);
      for (const std::size_t i : std::span(found).first(size))
        chosen.push_back(element_at(x, first + i));
    });
    *rule.tops = tops.total();
  }

  void pick(std::span<const float> x, Entries& entries) override {
    for (Element& one : entries) one.value = x[one.position];
  }

  void put(std::span<const Element> entries, const Destination& destination) override {
    if (destination.values == nullptr) return;
    for (const Element& one : entries) destination.put(one.position, one.value);
  }

  void clear(std::span<float> x) override { std::ranges::fill(x, 0.0f); }
  void zero_nonfinite(std::span<float> x) override { kernels::zero_nonfinite(x.data(), x.size()); }

  void accumulate(std::span<const float> gradient, float scale, float momentum,
                  const MomentumArrays& arrays) override {
    std::array<float, 1024> scaled;
    for_each_run(gradient.size(), scaled.size(), [&](std::size_t first, std::size_t count) {
      float* const velocity = arrays.velocity_next + first;
      kernels::multiply(&gradient[first], scale, scaled.data(), count);
      kernels::add(scaled.data(), momentum, arrays.velocity + first, velocity, count);
      kernels::add(velocity, 1, arrays.rest + first, arrays.rest_next + first, count);
    });
  }
};

}  // namespace

Passes& host_passes() {
  static auto* const passes = new HostPasses;  // threads may use it while the process ends
  return *passes;
}

}  // namespace tersum::compressors
