// The random rotation of +hadamard and thc, and the rounding of thc. What kernels.hpp says of its
// functions holds for these too.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "compressors/wire/philox.hpp"

namespace tersum::compressors::kernels {

/// Flips signs at random, and then takes the normalised Walsh-Hadamard transform of each piece.
struct Rotation {
  static constexpr std::size_t kLargestPiece = 4096;

  DrawStream signs;
  std::uint64_t first_draw = 0;  ///< that of the first element
  /// A power of two. What is left is cut into the largest powers of two that fit.
  std::size_t piece = kLargestPiece;
};

/// out = H D x. `out` may be `x`. Every NaN among the results is the usual one.
void rotate(const Rotation& rotation, std::span<const float> x, float* out);

/// x = D H x.
void rotate_back(const Rotation& rotation, std::span<float> x);

/// With y = (x / limit + 1) * steps / 2 in fp64, cut off at 0 and `steps`: rounds y at random to one
/// of `points`, which rise from 0 to `steps`, less than 32. `codes` get its place among them, and
/// `chosen` the point. It goes up if (draw + 0.5) / 65536 is less than y's part of the way there.
void round_to_points(std::span<const float> x, double limit, std::span<const std::int16_t> points,
                     const std::uint16_t* draws, std::int8_t* codes, std::int32_t* chosen);

/// What the sums of the points of so many `ranks` stand for: limit * (2 * sum / steps - ranks).
void values_of_points(std::span<const std::int32_t> sums, double limit, int steps, int ranks,
                      float* out);

}  // namespace tersum::compressors::kernels
