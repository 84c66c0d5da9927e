// Wire version 1 has the layout of lean_format.hpp, with other blocks. The metadata is a step s in
// bf16, whose sign bit says that the block has zeros. Its codes q then have one bit fewer, so their
// width w is bits or bits - 1. A block decodes to r s H (q - (2^(w-1) - 2) - d), where H is the
// Walsh-Hadamard matrix, r are random signs, and d are dithers in [1, 2).
//
// A block has eight words. Word j has the codes of the elements j, j + 8, ..., the first in its
// lowest bits, and above them a bit for each zero. With 3 bits, the low 16 bits of all words come
// before their high 8 bits. With 8 bits, eight further words have the low 4 bits of each code.
#include "compressors/methods/quantisers/lean_v1.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <limits>

#include "compressors/wire/lean_format.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {
namespace lean_v1 {
namespace {

using lean::kBlock;
using Block = std::array<float, kBlock>;

std::uint32_t word_at(const std::byte* codes, int bits, std::size_t j) {
  if (bits != 3) return load<std::uint32_t>(codes, j);
  return load<std::uint16_t>(codes, j) | std::to_integer<std::uint32_t>(codes[16 + j]) << 16;
}

void transform(Block& x) {
  for (std::size_t distance = 1; distance < kBlock; distance *= 2) {
    for (std::size_t i = 0; i < kBlock; ++i) {
      if ((i & distance) != 0) continue;
      const float a = x[i], b = x[i + distance];
      x[i] = a + b;
      x[i + distance] = a - b;
    }
  }
}

Block decode_block(const std::byte* codes, int bits, std::uint32_t metadata, lean::Seed seed,
                   std::size_t block) {
  Block x{};
  const auto step = std::bit_cast<float>((metadata & 0x7fffU) << 16);
  constexpr float kMax = std::numeric_limits<float>::max();
  if (step == 0) return x;
  if (!(step <= kMax)) {
    x.fill(std::numeric_limits<float>::quiet_NaN());
    return x;
  }
  const bool has_zeros = metadata >> 15 != 0;
  const auto width = static_cast<std::uint32_t>(has_zeros ? bits - 1 : bits);
  const std::uint32_t low = bits == 8 ? 4 : 0, high = width - low;
  for (std::uint32_t i = 0; i < kBlock; ++i) {
    std::uint32_t code = word_at(codes, bits, i % 8) >> i / 8 * high & ((1U << high) - 1);
    if (low != 0) code = code << low | (word_at(codes, bits, 8 + i % 8) >> i / 8 * low & 15U);
    const std::uint32_t fraction = (seed.of_place(i) + seed.of_block(block)) & 0x7fffffU;
    x[i] = static_cast<float>(static_cast<int>(code) - ((1 << (width - 1)) - 2)) -
           std::bit_cast<float>(fraction | 0x3f800000U);
  }
  transform(x);
  for (std::uint32_t i = 0; i < kBlock; ++i) {
    const bool is_zero = has_zeros && (word_at(codes, bits, i % 8) >> (8 * high + i / 8) & 1) != 0;
    const float value = x[i] * (seed.of_place(i) >> 31 != 0 ? -step : step);
    x[i] = is_zero ? 0 : std::clamp(value, -kMax, kMax);
  }
  return x;
}

}  // namespace
}  // namespace lean_v1

bool is_lean_v1(std::span<const std::byte> payload) noexcept {
  return payload.size() >= kHeaderBytes && load<PayloadHeader>(payload.data()).wire_version == 1;
}

void decode_lean_v1(CompressorTraits traits, int bits, std::span<const std::byte> payload,
                    std::span<float> output) {
  traits.wire_version = 1;
  const lean::Layout layout(output.size(), bits);
  const std::byte* const body =
      checked_body(traits, layout.flags(), layout.count, layout.body_bytes(), payload).data();
  for (std::size_t block = 0; block < layout.blocks(); ++block) {
    const auto x = lean_v1::decode_block(body + block * layout.block_bytes(), bits,
                                         load<std::uint16_t>(body + layout.metadata_at(), block),
                                         load<lean::Seed>(body + layout.seed_at()), block);
    const auto rest = output.subspan(block * lean::kBlock);
    std::copy_n(x.begin(), std::min(x.size(), rest.size()), rest.begin());
  }
}

}  // namespace tersum::compressors
