// Decoding run by run: then the sum of several payloads is made while it is in the cache.
#pragma once

#include <memory>
#include <span>

#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// A payload on its way out, from the first element on.
class RunDecoder {
 public:
  virtual ~RunDecoder() = default;
  /// Elements of each run but the last.
  static constexpr std::size_t kRun = 4096;

  /// Writes the next run to `output`, or adds it there.
  virtual void write_next(std::span<float> output) = 0;
  virtual void add_next(std::span<float> output) = 0;
};

/// A method whose payloads can be decoded so.
class RunwiseMethod {
 public:
  virtual ~RunwiseMethod() = default;
  /// Checks all of the payload, as decompress() does. Null if it cannot be decoded in runs. `payload`
  /// outlives the decoder.
  virtual std::unique_ptr<RunDecoder> open_runs(std::span<const std::byte> payload,
                                                const SliceContext& context,
                                                std::size_t count) const = 0;
};

inline std::unique_ptr<RunDecoder> open_runs(const Compressor& compressor,
                                             std::span<const std::byte> payload,
                                             const SliceContext& context, std::size_t count) {
  const auto* const method = dynamic_cast<const RunwiseMethod*>(&compressor);
  return method == nullptr ? nullptr : method->open_runs(payload, context, count);
}

}  // namespace tersum::compressors
