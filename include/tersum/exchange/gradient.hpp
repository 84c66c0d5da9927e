// Describes the gradients of a GradientExchange.
#pragma once

#include <cstddef>
#include <optional>
#include <ranges>
#include <span>
#include <string>
#include <vector>

#include "tersum/types.hpp"

namespace tersum {

/// A run of elements of one parameter in a flat gradient, such as a shard of it.
struct GradientSegment {
  /// The parameter's name, for the metric of quality. Several segments may have the same.
  std::string name;
  /// Number of elements.
  std::size_t count = 0;
  /// The sizes of the tensor from which they are, in the order of its memory. Empty: a vector.
  std::vector<std::size_t> shape = {};
  /// The element of that tensor with which they begin.
  std::size_t first = 0;
};

/// One gradient of the model.
struct Gradient {
  /// Unique name: "conv1.weight".
  std::string key;
  /// Number of elements.
  std::size_t count = 0;
  DType dtype = DType::Float32;
  /// Cuda: the gradient is on the GPU that is current when the exchange is made. It is compressed
  /// there.
  MemoryType memory = MemoryType::Host;
  /// Place in the forward pass. 0 is needed first and is the most urgent.
  int position = 0;
  /// Compressor of this gradient: "topk:ratio=0.01+ef". It beats all settings, the smallest size
  /// included. Empty: the settings decide. Integer and fp64 gradients take only "none".
  std::optional<std::string> compressor = {};
  /// Only this rank gets the result; the others' elements stay as they are. So a bucket of one
  /// gradient for each rank is a reduce-scatter. Floats of up to 32 bits. If the exchange's
  /// compressor is none, the sum of a host's ranks goes to other hosts in the gradient's own dtype.
  std::optional<int> owner = {};
  /// The tensor's sizes, {rows, columns} of a matrix, for compressors that look at them, as lean and
  /// powersgd do. Empty: a vector of `count` elements.
  std::vector<std::size_t> shape = {};
  /// A compressor with momentum m returns the velocity v' = m v + g. With this the result is
  /// v' - m v, from which SGD with the same momentum computes v' again. It takes two copies of v.
  bool undoes_momentum = false;
  /// What a flat gradient consists of, one after the other, so that `lean` finds the rows of each
  /// matrix in it. Their counts add up to `count`. Empty: it is one tensor of `shape`.
  std::vector<GradientSegment> segments = {};
};

/// A view of elements that knows their type and number. Any span, vector or array of a type of
/// kDTypeOf converts to it.
struct Elements {
  static constexpr std::size_t kUnknown = ~std::size_t{0};

  void* data;
  /// kUnknown if only a pointer was given.
  std::size_t count;
  DType dtype;

  template <class T>
  explicit Elements(T* first, std::size_t number = kUnknown) noexcept
      : data(first), count(number), dtype(kDTypeOf<T>) {
    static_assert(kDTypeOf<T> != DType{0xff}, "these are no elements of tensors: see kDTypeOf");
  }
  /// A temporary that owns its elements does not convert: they are used after the call.
  template <class Range>
    requires std::ranges::borrowed_range<Range> && requires(Range& range) { std::span(range); }
  Elements(Range&& range) noexcept  // NOLINT: meant to convert
      : Elements(std::span(range).data(), std::span(range).size()) {}
};

/// One gradient of a bucket that is handed over.
struct Submission {
  /// Index in the constructor's list.
  std::size_t gradient = 0;
  /// Its elements, as they were registered.
  void* data = nullptr;
};

/// Describes a gradient whose payloads wait in host memory. See GradientExchange::set_aside().
struct WaitingGradient {
  /// The gradients of a bucket are decoded together, once all of them have memory.
  std::size_t bucket = 0;
  /// The most host memory that its payloads take on any rank until its exchange ends.
  std::size_t bytes = 0;
  /// Whether its result waits for give_memory().
  bool lacks_memory = false;
  /// Whether the link has carried all that this rank sends or receives for its bucket.
  bool has_arrived = false;
};

}  // namespace tersum
