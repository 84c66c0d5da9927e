// Base of the methods whose payload holds every element, in a fixed size that depends on the count
// only.
#pragma once

#include <cstddef>
#include <span>
#include <string>

#include "compressors/run_decoder.hpp"
#include "compressors/state/carried.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {

/// Does headers, checks and staging; a method adds its layout and its arithmetic.
class DenseMethod : public Compressor, public PiecewiseMethod, public RunwiseMethod {
 public:
  const CompressorTraits& traits() const noexcept final { return traits_; }
  std::string spec() const final { return spec_; }
  std::size_t max_payload_bytes(std::size_t count) const final {
    return kHeaderBytes + body_bytes(count);
  }
  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const final;
  std::size_t compress_carried(std::size_t count, const SliceContext& context,
                               std::span<std::byte> payload, Carried& carried) const final;
  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const final;
  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const final;
  std::unique_ptr<RunDecoder> open_runs(std::span<const std::byte> payload,
                                        const SliceContext& context, std::size_t count) const final;

 protected:
  DenseMethod(CompressorTraits traits, std::string spec, std::uint8_t flags = 0)
      : traits_(traits), spec_(std::move(spec)), flags_(flags) {}

  /// The bits of 2^103. Less than that can be added to any finite number, and all of a block to each other,
  /// without overflow.
  static constexpr std::uint32_t kHuge = (127 + 103) << 23;

  virtual std::size_t body_bytes(std::size_t count) const = 0;
  /// Writes elements [first, first + input.size()) of a body of `count` elements: whole blocks, but
  /// for the last one, and in their order. All at once where gradients are never cut.
  virtual void encode(std::span<const float> input, const SliceContext& context, std::byte* body,
                      std::size_t count, std::size_t first) const = 0;
  /// Adds up `sum`, encodes it, and keeps what is lost, in fewer passes than with `Carried`. False: this
  /// method has no such way.
  virtual bool encode_plain_sum(const PlainSum& /*from*/, std::span<float> /*sum*/,
                                const SliceContext& /*context*/, std::byte* /*body*/,
                                std::size_t /*count*/, std::size_t /*first*/) const {
    return false;
  }
  /// Error Protocol (refuse_payload) if a body of the right size cannot be right.
  virtual void check(const std::byte* body, std::size_t count) const;
  /// Elements [first, first + output.size()) of a body of `count` elements; `first` is a multiple
  /// of kChunk or of the block.
  virtual void decode(const std::byte* body, std::size_t count, std::size_t first,
                      std::span<float> output) const = 0;
  /// Elements that compress_carried() treats at a time: a chunk of whole blocks, or one block.
  std::size_t piece_count(std::size_t count) const noexcept;

 private:
  class Runs;

  void decode_add(const std::byte* body, std::size_t count, std::size_t first, float scale,
                  std::span<float> accumulator) const;
  std::span<std::byte> begin(std::size_t count, std::span<std::byte> payload) const;
  const std::byte* checked(std::span<const std::byte> payload, std::size_t count) const;

  CompressorTraits traits_;
  std::string spec_;
  std::uint8_t flags_;
};

}  // namespace tersum::compressors
