// Error feedback and a method in one pass over memory: each piece of a gradient is added up, encoded
// and carried over while it is in the cache.
#pragma once

#include <cstddef>
#include <optional>
#include <span>

#include "compressors/kernels/kernels.hpp"
#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// Where gradient + factor * residual comes from, and where the next residual goes.
struct PlainSum {
  const float* gradient;
  const float* residual;
  float factor;
  float* next;
  bool past_cache;  // nobody reads `next` soon
  /// The next residual is gradient + kept * residual, less what arrives.
  float kept = factor;
  /// That sum, if it is another. DenseMethod makes it for its methods.
  const float* whole = nullptr;

  PlainSum from(std::size_t element) const noexcept {
    return {gradient + element,
            residual + element,
            factor,
            next + element,
            past_cache,
            kept,
            whole != nullptr ? whole + element : nullptr};
  }
  /// The elements `distance` behind these, unless they are in the cache.
  kernels::Ahead ahead(std::size_t distance) const noexcept {
    return past_cache ? kernels::Ahead{{gradient + distance, residual + distance}}
                      : kernels::Ahead{};
  }
  /// For a kernel that writes `next`.
  kernels::Rest rest() const noexcept { return {next, past_cache, {}, whole}; }
  /// And fetches ahead.
  kernels::Rest rest(std::size_t distance) const noexcept {
    return {next, past_cache, ahead(distance), whole};
  }
};

/// What is to be sent of some elements, with what earlier steps have left of them; and what the next
/// step gets.
class Carried {
 public:
  virtual ~Carried() = default;
  /// out = what is to be sent of the elements from `first` on.
  virtual void add(std::size_t first, std::span<float> out) = 0;
  /// Of these elements add() gave `sum`, and `arrived` arrives (null: nothing). The rest is carried
  /// over, but no infinities and NaN. Pieces but for the last one have a multiple of 32 elements.
  virtual void keep(std::size_t first, std::span<const float> sum, const float* arrived) = 0;
  /// After keep(): element `index` has arrived as it is.
  virtual void drop(std::size_t index) = 0;
  /// From element `first` on, where add() and keep() do no more than that. A method may then do the same
  /// in their place.
  virtual std::optional<PlainSum> plain_sum(std::size_t /*first*/) { return std::nullopt; }
};

/// A method that works piece by piece.
class PiecewiseMethod {
 public:
  virtual ~PiecewiseMethod() = default;
  /// compress() of what `carried` adds up for `count` elements; it also keeps what does not arrive.
  virtual std::size_t compress_carried(std::size_t count, const SliceContext& context,
                                       std::span<std::byte> payload, Carried& carried) const = 0;
};

}  // namespace tersum::compressors
