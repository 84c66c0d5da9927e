#include "compressors/methods/block_method.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

constexpr std::uint32_t kInfinityBits = 0x7f800000u;

void store_scale(const BlockLayout& layout, std::byte* body, std::size_t block, float scale) {
  if (layout.power_of_two_scales) {
    body[block] = static_cast<std::byte>(std::bit_cast<std::uint32_t>(scale) >> 23 & 0xffu);
  } else {
    store(body, block, scale);
  }
}

}  // namespace

/// The draws of some elements, asked for in their order. They are made a chunk at a time: for one small
/// block the generator would mostly be starting.
class BlockMethod::Draws {
 public:
  /// `end`: behind the last element.
  Draws(const SliceContext& context, std::size_t end) : context_(context), end_(end) {}

  /// `count` <= kChunk.
  const std::uint16_t* of(std::size_t first, std::size_t count) {
    if (first + count > first_ + made_) {
      first_ = first;
      made_ = std::min(kChunk, end_ - first);
      draw_16(draw_stream(context_, Purpose::Rounding), context_.offset + first,
              std::span(draws_).first(made_));
    }
    return draws_.data() + (first - first_);
  }

 private:
  const SliceContext& context_;
  const std::size_t end_;
  std::size_t first_ = 0, made_ = 0;
  std::array<std::uint16_t, kChunk> draws_;
};

float BlockMethod::scale_of(std::span<const float>, float largest) const {
  return largest;
}

void BlockMethod::check(const std::byte* body, std::size_t count) const {
  layout_.check(traits(), body, count);
}

void BlockMethod::encode_block(std::span<const float> block, std::uint32_t magnitude,
                               const PlainSum* sum, Draws& draws, std::byte* body, std::byte* out,
                               std::size_t index) const {
  const std::size_t first = index * layout_.block;
  const float scale = magnitude >= kInfinityBits ? kPoisonedScale
                      : magnitude == 0           ? 0.0f
                                                 : scale_of(block, std::bit_cast<float>(magnitude));
  store_scale(layout_, body, index, scale);
  if (!(scale > 0 && std::isfinite(scale))) {
    std::memset(out + layout_.code_bytes(first), 0, layout_.code_bytes(block.size()));
    if (sum != nullptr && scale == 0) std::ranges::copy(block, sum->next);
    if (sum != nullptr && scale != 0) std::fill_n(sum->next, block.size(), 0.0f);
    return;
  }
  alignas(64) std::array<std::int8_t, kChunk> codes;
  for (std::size_t done = 0; done < block.size(); done += kChunk) {
    const std::size_t count = std::min(kChunk, block.size() - done);
    quantise(
        block.data() + done, scale, traits().randomised ? draws.of(first + done, count) : nullptr,
        codes.data(), count,
        sum != nullptr ? sum->from(done).rest(std::max(kChunk, layout_.block)) : kernels::Rest{});
    kernels::pack_codes(codes.data(), static_cast<int>(layout_.bits),
                        out + layout_.code_bytes(first + done), count);
  }
}

void BlockMethod::encode(std::span<const float> input, const SliceContext& context, std::byte* body,
                         std::size_t all, std::size_t begin) const {
  std::byte* const packed = body + layout_.scale_bytes(all);
  std::size_t index = begin / layout_.block;
  Draws draws(context, begin + input.size());
  for (std::size_t done = 0; done < input.size(); done += layout_.block) {
    const auto block = input.subspan(done, std::min(layout_.block, input.size() - done));
    encode_block(block, kernels::max_magnitude(block.data(), block.size()), nullptr, draws, body,
                 packed, index++);
  }
}

bool BlockMethod::encode_plain_sum(const PlainSum& from, std::span<float> sum,
                                   const SliceContext& context, std::byte* body, std::size_t all,
                                   std::size_t begin) const {
  std::byte* const packed = body + layout_.scale_bytes(all);
  std::size_t index = begin / layout_.block;
  Draws draws(context, begin + sum.size());
  for (std::size_t done = 0; done < sum.size(); done += layout_.block) {
    const auto block = sum.subspan(done, std::min(layout_.block, sum.size() - done));
    const PlainSum here = from.from(done);
    const std::uint32_t magnitude = kernels::add_and_measure(
        here.gradient, here.factor, here.residual, block.data(), block.size());
    encode_block(block, magnitude, &here, draws, body, packed, index++);
  }
  return true;
}

void BlockMethod::dequantise_packed(const std::byte* packed, float scale, float* out,
                                    std::size_t count) const {
  alignas(64) std::array<std::int8_t, kChunk> codes;
  kernels::unpack_codes(packed, static_cast<int>(layout_.bits), codes.data(), count);
  dequantise(codes.data(), scale, out, count);
}

void BlockMethod::decode(const std::byte* body, std::size_t count, std::size_t first,
                         std::span<float> output) const {
  const std::byte* const packed = body + layout_.scale_bytes(count);
  std::size_t block = first / layout_.block;
  for (std::size_t done = 0; done < output.size();) {
    const std::size_t element = first + done, in_block = (block + 1) * layout_.block - element;
    const std::size_t take = std::min({in_block, kChunk, output.size() - done});
    dequantise_packed(packed + layout_.code_bytes(element), scale_at(body, block),
                      output.data() + done, take);
    done += take;
    if (take == in_block) ++block;
  }
}

float norm_of(std::span<const float> block, float largest) {
  // Squares of numbers between 2^-62 and 2 fit; a factor that is a power of two changes no bit.
  const std::uint32_t exponent = std::bit_cast<std::uint32_t>(largest) >> 23;
  const float factor = std::bit_cast<float>(std::clamp(254u - exponent, 1u, 253u) << 23);
  const float sum = kernels::squared_sum(block.data(), factor, block.size());
  return std::clamp(std::sqrt(sum) / factor, largest, std::numeric_limits<float>::max());
}

}  // namespace tersum::compressors
