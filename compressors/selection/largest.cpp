#include "compressors/selection/largest.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <functional>

#include "compressors/kernels/kernels.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kScanned = 4096;

class InMemory final : public Elements {
 public:
  explicit InMemory(std::span<const float> x) : x_(x.data()) {}
  float at(std::size_t position) override { return x_[position]; }
  Piece select(std::size_t first, std::span<float> room, std::uint32_t threshold,
               std::uint32_t* out) override {
    return {x_ + first, kernels::select_at_least(x_ + first, threshold, out, room.size())};
  }

 private:
  const float* x_;
};

// A magnitude that, judging by a sample, a few more than `k` elements reach; 1 if a sample is not
// worth it. Saves a look at the many small elements; a wrong guess costs time only.
std::uint32_t guess_threshold(Elements& elements, std::size_t count, std::size_t k, Side side) {
  constexpr std::size_t kMost = 4096;
  // Each element of the sample misses the cache, and a smaller sample lets more candidates through. Together they
  // cost least at about this size.
  const auto best = static_cast<std::size_t>(std::pow(static_cast<double>(count), 2.0 / 3) / 6);
  const std::size_t size = std::min({kMost, best, count / 32});
  const double expected =
      static_cast<double>(size) * static_cast<double>(k) / static_cast<double>(count);
  const auto rank = static_cast<std::size_t>(expected + 4 * std::sqrt(expected) + 4);
  if (rank >= size / 2) return 1;
  std::array<std::uint32_t, kMost> sample;
  const std::size_t stride = count / size;
  for (std::size_t i = 0; i < size; ++i) {
    // Not the same place each time: gradients are matrices, whose columns differ much.
    const std::size_t place = static_cast<std::uint32_t>(i * 0x9e3779b1u) * stride >> 32;
    const float x = elements.at(i * stride + place);
    sample[i] = is_on(side, x) ? magnitude_bits(x) : 0;
  }
  const auto nth = sample.begin() + static_cast<std::ptrdiff_t>(rank);
  std::nth_element(sample.begin(), nth, sample.begin() + static_cast<std::ptrdiff_t>(size),
                   std::greater<>());
  return std::max(*nth, 1u);
}

// Elements whose magnitude bits are at least `threshold`, in order.
std::vector<Element> reaching(Elements& elements, std::size_t count, std::uint32_t threshold,
                              std::size_t expected) {
  alignas(64) std::array<float, kScanned> room;
  std::array<std::uint32_t, kScanned> found;
  std::vector<Element> chosen;
  chosen.reserve(expected);
  for (std::size_t first = 0; first < count; first += kScanned) {
    const std::size_t take = std::min(kScanned, count - first);
    const auto [x, size] = elements.select(first, {room.data(), take}, threshold, found.data());
    for (std::size_t i = 0; i < size; ++i)
      chosen.push_back({static_cast<std::uint32_t>(first) + found[i], x[found[i]]});
  }
  return chosen;
}

// The k-th largest of the elements' magnitudes. Counting how many there are in each of some ranges leaves few to
// compare.
std::uint32_t kth_magnitude(std::size_t k, std::span<const Element> elements) {
  std::uint32_t lowest = ~0u, highest = 0;
  for (const Element& one : elements) {
    lowest = std::min(lowest, magnitude_bits(one.value));
    highest = std::max(highest, magnitude_bits(one.value));
  }
  constexpr int kRangeBits = 10;
  const int shift = std::max(0, static_cast<int>(std::bit_width(highest - lowest)) - kRangeBits);
  std::array<std::uint32_t, 1 << kRangeBits> counts{};
  const auto range_of = [&](const Element& one) {
    return (magnitude_bits(one.value) - lowest) >> shift;
  };
  for (const Element& one : elements) ++counts[range_of(one)];
  std::uint32_t range = (highest - lowest) >> shift;
  for (; k > counts[range]; --range) k -= counts[range];
  std::vector<std::uint32_t> magnitudes;
  magnitudes.reserve(counts[range]);
  for (const Element& one : elements)
    if (range_of(one) == range) magnitudes.push_back(magnitude_bits(one.value));
  const auto kth = magnitudes.begin() + static_cast<std::ptrdiff_t>(k - 1);
  std::nth_element(magnitudes.begin(), kth, magnitudes.end(), std::greater<>());
  return *kth;
}

// Adds the first `missing` zeros, or all.
void add_zeros(Elements& elements, std::size_t count, std::size_t missing,
               std::vector<Element>& chosen) {
  const auto others = static_cast<std::ptrdiff_t>(chosen.size());
  const std::size_t wanted = chosen.size() + missing;
  for (std::size_t i = 0; i < count && chosen.size() < wanted; ++i) {
    const float x = elements.at(i);
    if (x == 0) chosen.push_back({static_cast<std::uint32_t>(i), x});
  }
  std::inplace_merge(chosen.begin(), chosen.begin() + others, chosen.end(),
                     [](const Element& a, const Element& b) { return a.position < b.position; });
}

}  // namespace

void keep_largest(std::size_t k, std::vector<Element>& elements) {
  if (k == 0) elements.clear();
  if (elements.size() <= k) return;
  // All above the k-th are kept, and the first ones that are equal to it.
  const std::uint32_t cut = kth_magnitude(k, elements);
  std::size_t above = 0;
  for (const Element& one : elements) above += magnitude_bits(one.value) > cut ? 1 : 0;
  std::size_t kept = 0, ties = k - above;
  for (const Element one :
       elements) {  // without a jump for each element, which nobody could foresee
    const std::uint32_t magnitude = magnitude_bits(one.value);
    elements[kept] = one;
    const bool tie = (magnitude == cut) & (ties > 0);
    ties -= tie;
    kept += (magnitude > cut) | tie;
  }
  elements.resize(k);
}

Positions positions_of(std::span<const Element> elements) {
  Positions positions;
  positions.reserve(elements.size());
  for (const Element& one : elements) positions.push_back(one.position);
  return positions;
}

std::vector<Element> select_largest(Elements& elements, std::size_t count, std::size_t k,
                                    Side side) {
  if (k == 0) return {};
  const auto candidates = [&](std::uint32_t threshold, std::size_t expected) {
    auto found = reaching(elements, count, threshold, expected);
    if (side != Side::Both)
      std::erase_if(found, [&](const Element& one) { return !is_on(side, one.value); });
    return found;
  };
  const std::uint32_t threshold = guess_threshold(elements, count, k, side);
  auto chosen = candidates(threshold, 2 * k);
  if (chosen.size() < k && threshold > 1) chosen = candidates(1, 2 * k);
  if (chosen.size() < k) add_zeros(elements, count, k - chosen.size(), chosen);
  keep_largest(k, chosen);
  return chosen;
}

std::vector<Element> select_elements(std::span<const float> x, std::size_t k, Side side) {
  InMemory elements(x);
  return select_largest(elements, x.size(), k, side);
}

Positions select_largest(std::span<const float> x, std::size_t k) {
  return positions_of(select_elements(x, k));
}

std::vector<Element> select_reaching(std::span<const float> x, float threshold) {
  InMemory elements(x);
  return reaching(elements, x.size(), magnitude_bits(threshold), 0);
}

}  // namespace tersum::compressors
