// How a CPU finds the largest elements.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "compressors/selection/passes.hpp"

namespace tersum::compressors {

/// Where elements are selected from. They may be made while they are looked at.
class Elements {
 public:
  virtual ~Elements() = default;
  virtual float at(std::size_t position) = 0;
  struct Piece {
    const float* values;
    std::size_t found;
  };
  /// The elements from `first` on, for which `room` has space, and kernels::select_at_least() of them. Each
  /// element is in a piece at least once.
  virtual Piece select(std::size_t first, std::span<float> room, std::uint32_t threshold,
                       std::uint32_t* out) = 0;
};

/// The `k` elements of largest magnitude among those of a side, or all if there are fewer, by ascending
/// position; zeros are on both sides. Of equal magnitudes the lowest position is taken; NaN is larger
/// than infinity.
std::vector<Element> select_largest(Elements& elements, std::size_t count, std::size_t k,
                                    Side side = Side::Both);
std::vector<Element> select_elements(std::span<const float> x, std::size_t k,
                                     Side side = Side::Both);
/// Their positions alone.
Positions select_largest(std::span<const float> x, std::size_t k);

/// Leaves the `k` largest of `elements` in their order; of equal magnitudes the first ones.
void keep_largest(std::size_t k, std::vector<Element>& elements);

/// All elements whose magnitudes reach that of `threshold`, by ascending position.
std::vector<Element> select_reaching(std::span<const float> x, float threshold);

Positions positions_of(std::span<const Element> elements);

}  // namespace tersum::compressors
