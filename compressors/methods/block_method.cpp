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

void store_scale(const BlockLayout& layout, std::byte* body, std::size_t block, float scale) {
  if (layout.scales == ScaleFormat::PowerOfTwo) {
    body[block] = static_cast<std::byte>(std::bit_cast<std::uint32_t>(scale) >> 23 & 0xffu);
  } else if (layout.scales == ScaleFormat::BFloat16) {
    store(body, block, static_cast<std::uint16_t>(std::bit_cast<std::uint32_t>(scale) >> 16));
  } else {
    store(body, block, scale);
  }
}

}  // namespace

float BlockMethod::scale_of(std::span<const float>, float largest) const {
  return largest;
}

void BlockMethod::check(const std::byte* body, std::size_t count) const {
  layout_.check(traits(), body, count);
}

void BlockMethod::encode_piece(std::span<const float> x, const PlainSum* from, float* sum,
                               const SliceContext& context, std::byte* body, std::size_t all,
                               std::size_t first) const {
  const std::size_t block = layout_.block;
  // All scales first: each is a long chain of steps, and so they go side by side.
  std::array<float, kChunk / 32> scales;
  std::size_t blocks = 0;
  for (std::size_t at = 0; at < x.size(); at += block) {
    const std::size_t count = std::min(block, x.size() - at);
    scales[blocks++] = std::bit_cast<float>(
        from == nullptr ? kernels::max_magnitude(&x[at], count)
                        : kernels::add_and_measure(from->gradient + at, from->factor,
                                                   from->residual + at, sum + at, count));
  }
  for (std::size_t b = 0, index = first / block; b < blocks; ++b) {
    float& scale = scales[b];
    if (!std::isfinite(scale))
      scale = kPoisonedScale;
    else if (std::bit_cast<std::uint32_t>(scale) != 0)
      scale = scale_of(x.subspan(b * block, std::min(block, x.size() - b * block)), scale);
    store_scale(layout_, body, index + b, scale);
  }

  alignas(64) std::array<std::uint16_t, kChunk> draws;
  alignas(64) std::array<std::int8_t, kChunk> codes;
  const bool is_random = traits().randomised;
  const std::size_t distance = std::max(kChunk, block);
  for (std::size_t chunk = 0; chunk < x.size(); chunk += kChunk) {
    const std::size_t size = std::min(kChunk, x.size() - chunk);
    if (is_random)
      draw_16(draw_stream(context, Purpose::Rounding), context.offset + first + chunk,
              std::span(draws).first(size),
              from != nullptr ? from->ahead(chunk + distance) : kernels::Ahead{});
    // A chunk is some blocks, or a part of one.
    for (std::size_t at = 0, b = 0; at < size; at += block, ++b) {
      const std::size_t count = std::min(block, size - at);
      const float* const values = &x[chunk + at];
      const kernels::Rest rest = from == nullptr ? kernels::Rest{}
                                 : is_random     ? from->from(chunk + at).rest()
                                                 : from->from(chunk + at).rest(distance);
      if (scales[b] > 0 && std::isfinite(scales[b])) {
        quantise(values, scales[b], is_random ? &draws[at] : nullptr, &codes[at], count, rest);
        continue;
      }
      std::fill_n(&codes[at], count, 0);
      if (from != nullptr && scales[b] == 0)
        std::copy_n(rest.whole != nullptr ? rest.whole : values, count, rest.out);
      else if (from != nullptr)
        std::fill_n(rest.out, count, 0.0f);
    }
    kernels::pack_codes(codes.data(), static_cast<int>(layout_.bits),
                        body + layout_.scale_bytes(all) + layout_.code_bytes(first + chunk), size);
  }
}

void BlockMethod::encode(std::span<const float> input, const SliceContext& context, std::byte* body,
                         std::size_t all, std::size_t begin) const {
  const std::size_t step = piece_count(input.size());
  for (std::size_t done = 0; done < input.size(); done += step)
    encode_piece(input.subspan(done, std::min(step, input.size() - done)), nullptr, nullptr,
                 context, body, all, begin + done);
}

bool BlockMethod::encode_plain_sum(const PlainSum& from, std::span<float> sum,
                                   const SliceContext& context, std::byte* body, std::size_t all,
                                   std::size_t begin) const {
  encode_piece(sum, &from, sum.data(), context, body, all, begin);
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
  const auto factor = std::bit_cast<float>(normalising_bits(std::bit_cast<std::uint32_t>(largest)));
  const float sum = kernels::squared_sum(block.data(), factor, block.size());
  return std::clamp(std::sqrt(sum) / factor, largest, std::numeric_limits<float>::max());
}

}  // namespace tersum::compressors
