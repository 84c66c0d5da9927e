// The tensors of a compressed call: what each rank puts in, and how far a result is from exact.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "perf/options.hpp"

namespace tersum::perf {

/// Describes how the buffer of one size is divided.
struct Layout {
  std::size_t parts = 1;  ///< An all-reduce has one part, and other calls have one for each rank.
  std::size_t part = 0;   ///< The elements of a part.
  /// The rows and columns of a part. It is empty if the compressor does not look at shapes.
  std::vector<std::size_t> shape;

  std::size_t elements() const noexcept { return parts * part; }
};

/// Divides `elements`, and leaves out those that do not fill the parts or their matrices.
Layout make_layout(const Options& options, int ranks, std::size_t elements);

/// Returns element `index` of the gradient of `rank`: about normal, with mean 0 and variance 1.
double gradient_value(int rank, std::size_t index) noexcept;

/// Sums up how one rank's result differs from the exact one.
struct Difference {
  double error_squared = 0, exact_squared = 0, max_abs_error = 0;
  double bound = 0;              ///< The sum over ranks of the norms of their gradients.
  std::int64_t not_finite = 0;   ///< Elements of the result.
  std::int64_t unequal = 0;      ///< Elements that differ from the exact result at all.
  std::int64_t compressed = 0;   ///< Those that differ by more than rounding explains.
  std::int64_t overwritten = 0;  ///< Elements that are no part of the result, but have changed.
  std::uint64_t hash = 0;        ///< Of the result's bits.
};

/// Computes the data of all ranks. Weights have the versions 0 and 1, which differ in a share of
/// `options.changed` of their elements. Gradients are the same in both.
class Tensors {
 public:
  Tensors(const Options& options, const Layout& layout, int rank, int ranks)
      : options_(options), layout_(layout), rank_(rank), ranks_(ranks) {}

  /// Writes this rank's whole buffer as it is before a call.
  void fill(std::byte* data, int version) const;
  /// Compares the buffer after a call with the exact result, which it sums in double precision.
  Difference compare(const std::byte* data, int version) const;

 private:
  template <class Element>
  typename Element::Raw input(int rank, std::size_t index, int version) const;
  template <class Element>
  Difference compare_as(const std::byte* data, int version) const;
  bool gathers() const noexcept { return !options_.collective->reduces; }
  int owner_of(std::size_t index) const noexcept { return static_cast<int>(index / layout_.part); }

  const Options& options_;
  const Layout& layout_;
  int rank_, ranks_;
};

}  // namespace tersum::perf
