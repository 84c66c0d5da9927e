// Base of the methods that give each block of elements a scale, and each element a code.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "compressors/dense_method.hpp"
#include "compressors/wire/block_scales.hpp"

namespace tersum::compressors {

/// Does blocks, draws and packing; a method says what the scale is, and what a code means. Blocks
/// of scale 0 decode to zeros, blocks with an infinity or a NaN to NaN.
class BlockMethod : public DenseMethod {
 public:
  const BlockLayout& layout() const noexcept { return layout_; }

 protected:
  /// Randomised methods get a draw for each element; others get null.
  BlockMethod(CompressorTraits traits, std::string spec, BlockLayout layout, std::uint8_t flags = 0)
      : DenseMethod(traits, std::move(spec), flags), layout_(layout) {}

  /// Of a block whose largest magnitude is `largest`, which is finite and not 0.
  virtual float scale_of(std::span<const float> block, float largest) const;
  /// Codes of layout().bits, with the sign extended. At most kChunk at once; 0 < scale < infinity.
  virtual void quantise(const float* x, float scale, const std::uint16_t* draws, std::int8_t* codes,
                        std::size_t count, const kernels::Rest& rest) const = 0;
  virtual void dequantise(const std::int8_t* codes, float scale, float* out,
                          std::size_t count) const = 0;
  /// The same of codes that are still packed.
  virtual void dequantise_packed(const std::byte* packed, float scale, float* out,
                                 std::size_t count) const;
  void encode(std::span<const float> input, const SliceContext& context, std::byte* body,
              std::size_t count, std::size_t begin) const override;
  float scale_at(const std::byte* body, std::size_t block) const {
    if (layout_.scales == ScaleFormat::Float32) return load<float>(body, block);
    if (layout_.scales == ScaleFormat::BFloat16)
      return std::bit_cast<float>(std::uint32_t{load<std::uint16_t>(body, block)} << 16);
    const auto exponent = std::to_integer<std::uint32_t>(body[block]);
    return exponent == 0xffu ? kPoisonedScale : std::bit_cast<float>(exponent << 23);
  }

 private:
  std::size_t body_bytes(std::size_t count) const final { return layout_.body_bytes(count); }
  void check(const std::byte* body, std::size_t count) const final;
  bool encode_plain_sum(const PlainSum& from, std::span<float> sum, const SliceContext& context,
                        std::byte* body, std::size_t count, std::size_t first) const override;
  /// At most piece_count() elements. With `from`, they are first added up in `sum`, which is where `x`
  /// lies, and what is lost goes to its place.
  void encode_piece(std::span<const float> x, const PlainSum* from, float* sum,
                    const SliceContext& context, std::byte* body, std::size_t count,
                    std::size_t first) const;
  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const override;

  BlockLayout layout_;
};

/// The Euclidean norm of a block, at least `largest`, which is its largest magnitude. The same bits
/// on every machine; neither too large nor too small numbers spoil it.
float norm_of(std::span<const float> block, float largest);

}  // namespace tersum::compressors
