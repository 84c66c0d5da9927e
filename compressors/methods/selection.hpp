// Finding the elements that sparse methods send.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace tersum::compressors {

using Positions = std::vector<std::uint32_t>;

/// Which elements may be selected.
enum class Side : std::uint8_t { Both, Positive, Negative };

struct Element {
  std::uint32_t position;
  float value;
};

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
std::vector<Element> select_elements(std::span<const float> x, std::size_t k);
/// Their positions alone.
Positions select_largest(std::span<const float> x, std::size_t k, Side side = Side::Both);

/// The positions, ascending, of all elements with |x| >= `threshold`, which is not negative.
Positions select_reaching(std::span<const float> x, float threshold);

/// `threshold` is a guess of what `k` elements reach: those that do if they are between k / 2 and 2
/// k, else the k largest.
Positions select_about(std::span<const float> x, float threshold, std::size_t k);

/// Sum and sum of squares of |x|, exact enough for statistics and the same on every machine.
double magnitude_sum(std::span<const float> x);
double square_sum(std::span<const float> x);

/// Mean of x over `positions`; 0 for none.
float mean_at(std::span<const float> x, const Positions& positions);

}  // namespace tersum::compressors
