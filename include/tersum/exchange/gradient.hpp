// Describes the gradients of a GradientExchange.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <vector>

#include "tersum/types.hpp"

namespace tersum {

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
  /// The tensor's sizes, {rows, columns} of a matrix, for compressors that look at them, as powersgd
  /// does. Empty: a vector of `count` elements.
  std::vector<std::size_t> shape = {};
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
