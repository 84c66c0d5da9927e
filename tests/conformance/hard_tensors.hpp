// Seeded tensors whose elements differ widely in size, for the tests of lean.
#pragma once

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <random>
#include <vector>

namespace tersum::test {

struct HardTensor {
  std::vector<float> values;
  std::uint32_t columns;  ///< 0 if it has no shape
};

/// Returns a tensor whose nonzero magnitudes lie from 2^low to below 2^high. The seed chooses its
/// shape, its share of zeros, and how far its rows, its columns and its elements differ in size.
inline HardTensor hard_tensor(unsigned seed, int low, int high) {
  std::mt19937 random(seed);
  const auto pick = [&](const auto& choices) { return choices[random() % choices.size()]; };
  const auto uniform = [&] { return static_cast<double>(random()) * 0x1p-32; };
  const std::size_t rows = pick(std::array{3U, 9U, 16U, 33U, 64U, 100U});
  const std::uint32_t columns = pick(std::array{2U, 8U, 37U, 64U, 72U});
  const double zeros = pick(std::array{0.0, 0.0, 0.02, 0.5, 0.97});
  // Offsets of the exponent, which either all differ, or are those of a few outliers.
  const auto offsets = [&](std::size_t count) {
    const double spread = pick(std::array{0.0, 0.0, 3.0, 8.0, 20.0, 300.0});
    const bool has_outliers = random() % 2 == 0;
    std::vector<double> all(count);
    for (double& offset : all)
      offset = spread * (has_outliers ? uniform() < 0.03 : uniform() - 0.5);
    return all;
  };
  const std::vector<double> of_rows = offsets(rows), of_columns = offsets(columns);
  const std::vector<double> own = offsets(rows * columns - random() % 2 * (columns / 2));
  const double centre = low + (high - low) * uniform();
  std::vector<float> values(own.size());
  for (std::size_t i = 0; i < values.size(); ++i) {
    const double exponent = centre + of_rows[i / columns] + of_columns[i % columns] + own[i];
    const double size = std::clamp(std::exp2(exponent) * uniform(), std::exp2(low),
                                   std::exp2(high) * (1 - 0x1p-24));
    const auto value = static_cast<float>(random() % 2 == 0 ? size : -size);
    values[i] = uniform() < zeros ? 0 : value;
  }
  return {values, random() % 4 == 0 ? 0 : columns};
}

}  // namespace tersum::test
