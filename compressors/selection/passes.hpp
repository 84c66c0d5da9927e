// All that sparse methods do to whole gradients. A method is written once, against these passes, which
// have a form for CPUs here and one for GPUs in cuda/twins/sparse.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "compressors/wire/philox.hpp"
#include "compressors/wire/tally_terms.hpp"
#include "tersum/rounds.hpp"

namespace tersum::compressors {

using Positions = std::vector<std::uint32_t>;

struct Element {
  std::uint32_t position;
  float value;
};

/// Some elements of a gradient, each at most once.
using Entries = std::vector<Element>;

/// Which elements may be selected. Zeros are on both sides.
enum class Side : std::uint8_t { Both, Positive, Negative };

constexpr bool is_on(Side side, float x) noexcept {
  const bool is_negative = __builtin_bit_cast(std::int32_t, x) < 0;
  return side == Side::Both || magnitude_bits(x) == 0 || is_negative == (side == Side::Negative);
}

/// The `k` largest magnitudes of a side, or all if there are fewer. Of equal magnitudes the lowest
/// position is taken.
struct ByRank {
  std::size_t k;
  Side side = Side::Both;
};

/// The first `most` elements whose magnitudes reach that of `threshold`.
struct ByThreshold {
  float threshold;
  std::size_t most;
};

/// Each element below `size` with the probability |x| / size; the first `most` of them.
struct ByChance {
  float size;
  DrawStream draws;      ///< a word of 32 bits for each element of the gradient
  std::uint64_t offset;  ///< of x in its gradient
  std::size_t most;

  constexpr bool takes(float x, std::uint32_t word) const noexcept {
    const double magnitude = __builtin_bit_cast(float, magnitude_bits(x));
    return magnitude < size && (word + 0.5) * size < magnitude * 0x1p32;
  }
};

/// Of each `bin` elements those where |x + factor * boost| reaches the largest |x|, unless that is 0.
struct ByBins {
  std::size_t bin;
  float factor;
  const float* boost;
  double* tops;  ///< gets the sum of those largest magnitudes, in 32 lanes of fp64
};

/// Where elements are put. The places of other elements stay as they are.
struct Destination {
  enum Mode : std::uint8_t { kSet, kAdd, kSubtract };
  float* values;  ///< null: nowhere
  Mode mode;
  float* velocity = nullptr;   ///< becomes 0 where there is an element
  bool zeros_are_sent = true;  ///< else it stays where the element is 0

  constexpr void put(std::size_t position, float value) const noexcept {
    float& place = values[position];
    place = mode == kSet ? value : mode == kAdd ? place + value : place - value;
    if (velocity != nullptr && (zeros_are_sent || value != 0)) velocity[position] = 0;
  }
};

/// The two arrays of a method with momentum correction, as they are and as they will be.
struct MomentumArrays {
  const float* rest = nullptr;
  float* rest_next = nullptr;
  const float* velocity = nullptr;
  float* velocity_next = nullptr;
};

/// What the passes over one gradient must have room for, between two waits.
struct PassLimits {
  std::size_t elements = 0;  ///< that may be chosen, picked and put, together
  std::size_t bins = 0;      ///< of ByBins
};

/// A round in which nothing travels. A GPU has done its passes when it is over.
inline constexpr Messages kWaitForPasses{};

/// Passes run in the order of their calls. Arrays of floats are in the memory of whoever runs them,
/// and all else is the host's. Results are there only after
///
///   while (passes.are_pending()) co_yield kWaitForPasses;
///
/// which yields once on a GPU, and never on a CPU. Chosen elements come by ascending position.
class Passes {
 public:
  virtual ~Passes() = default;
  virtual bool are_pending() = 0;

  /// `threshold` is not negative.
  virtual void tally(std::span<const float> x, Terms terms, float threshold, Tally& sums) = 0;

  virtual void choose(std::span<const float> x, const ByRank& rule, Entries& chosen) = 0;
  virtual void choose(std::span<const float> x, const ByThreshold& rule, Entries& chosen) = 0;
  virtual void choose(std::span<const float> x, const ByChance& rule, Entries& chosen) = 0;
  virtual void choose(std::span<const float> x, const ByBins& rule, Entries& chosen) = 0;
  /// Gives `entries` the values that x has at their positions.
  virtual void pick(std::span<const float> x, Entries& entries) = 0;

  /// It is done with `entries` when it returns.
  virtual void put(std::span<const Element> entries, const Destination& destination) = 0;
  virtual void clear(std::span<float> x) = 0;
  virtual void zero_nonfinite(std::span<float> x) = 0;
  /// velocity_next = scale * gradient + momentum * velocity, and rest_next = velocity_next + rest.
  virtual void accumulate(std::span<const float> gradient, float scale, float momentum,
                          const MomentumArrays& arrays) = 0;
};

/// The CPU's. They keep nothing, so any thread may use them.
Passes& host_passes();

}  // namespace tersum::compressors
