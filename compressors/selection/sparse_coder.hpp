// The two kinds of sparse methods that are written against Passes, and so run on CPUs and GPUs.
#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "compressors/selection/passes.hpp"
#include "tersum/rounds.hpp"

namespace tersum::compressors {

/// One call of SparseCoder::encode(). It outlives the coroutine.
struct Encoding {
  Passes& passes;
  std::span<const float> x;
  const float* gradient;  ///< x before a residual was added
  SliceContext context;
  std::span<std::byte> payload;  ///< max_payload_bytes() of host memory; shrinks to those written
};

/// A method with payloads, without its feedback.
class SparseCoder {
 public:
  virtual ~SparseCoder() = default;
  /// It yields only to wait for passes.
  virtual Rounds encode(Encoding& call) const = 0;
  /// What a payload of `count` elements stands for, in any order. Error Protocol.
  virtual Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                             std::size_t count) const = 0;
  /// For encode(). No payload that it writes has more entries.
  virtual PassLimits limits(std::size_t count) const = 0;
  /// See Destination.
  virtual bool zeros_are_sent() const { return true; }

 protected:
  /// encode() in host memory. Returns the payload's bytes.
  std::size_t encode_on_host(std::span<const float> x, const float* gradient,
                             const SliceContext& context, std::span<std::byte> payload) const {
    Encoding call{host_passes(), x, gradient, context, payload};
    for (Rounds rounds = encode(call); rounds.next();) {
    }
    return call.payload.size();
  }
};

/// The one that `method` is, or is error feedback or a warm-up around; else null.
const SparseCoder* sparse_coder_of(const Compressor& method);

/// A method with rounds, without "+ef".
class SparseRounds {
 public:
  virtual ~SparseRounds() = default;
  /// As RoundsCompressor::exchange(), but part.sum may be the memory of part.input, and part.state
  /// is what make_numbers() gave.
  virtual Rounds exchange_by(Passes& passes, Contribution part, MomentumArrays arrays) const = 0;
  virtual PassLimits limits(std::size_t count, int ranks) const = 0;
  /// Whether it keeps MomentumArrays.
  virtual bool has_arrays() const { return false; }
  /// What else it remembers, or null.
  virtual std::unique_ptr<CompressorState> make_numbers() const { return nullptr; }
};

}  // namespace tersum::compressors
