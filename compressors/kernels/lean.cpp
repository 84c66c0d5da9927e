// The blocks of `lean` with 3, 4 or 8 bits. The compiler vectorizes these loops for each
// instruction set.
#include "compressors/kernels/lean.hpp"

#include <algorithm>
#include <array>
#include <cstdint>

#include "compressors/wire/lean_companded.hpp"
#include "compressors/wire/payload.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/lean.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
// These must come second.
#include <hwy/highway.h>

#include "compressors/kernels/lean-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace {

namespace companded = lean::companded;
using lean::kBlock;

constexpr std::size_t kHalf = kBlock / 2, kWords = kHalf / sizeof(std::uint32_t);
using Codes = std::array<std::uint32_t, kBlock>;

alignas(64) constexpr Codes kMultipliers = [] {
  Codes all{};
  for (std::uint32_t place = 0; place < kBlock; ++place)
    all[place] = companded::multiplier_of(place);
  return all;
}();

// The compiler would widen and narrow codes with half vectors, whose stores a full load must wait for.
using Words = hn::CappedTag<std::uint32_t, 16>;
using Octets = hn::Rebind<std::uint8_t, Words>;
constexpr std::size_t kLanes = hn::MaxLanes(Words());

template <int kBits>
HWY_INLINE void store_codes(const Codes& codes, std::byte* out) {
  alignas(32) std::array<std::byte, kHalf> pairs;
  auto* const bytes = reinterpret_cast<std::uint8_t*>(kBits == 3 ? pairs.data() : out);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < (kBits == 8 ? kBlock : kHalf); i += kLanes) {
    auto v = hn::Load(Words(), &codes[i]);
    if constexpr (kBits < 8)
      v = hn::Or(v, hn::ShiftLeft<kBits>(hn::Load(Words(), &codes[i + kHalf])));
    hn::StoreU(hn::U8FromU32(v), Octets(), bytes + i);
  }
  for (std::size_t j = 0; j < kWords && kBits == 3; ++j) {
    const std::uint32_t word = companded::packed(load<std::uint32_t>(pairs.data(), j));
    store(out, j, static_cast<std::uint16_t>(word));
    out[2 * kWords + j] = static_cast<std::byte>(word >> 16);
  }
}

template <int kBits>
HWY_INLINE void load_codes(const std::byte* in, Codes& codes) {
  alignas(32) std::array<std::byte, kHalf> pairs;
  for (std::size_t j = 0; j < kWords && kBits == 3; ++j) {
    const auto high = std::to_integer<std::uint32_t>(in[2 * kWords + j]);
    store(pairs.data(), j, companded::unpacked(load<std::uint16_t>(in, j) | high << 16));
  }
  const auto* const bytes = reinterpret_cast<const std::uint8_t*>(kBits == 3 ? pairs.data() : in);
#pragma GCC unroll 16
  for (std::size_t i = 0; i < (kBits == 8 ? kBlock : kHalf); i += kLanes) {
    const auto v = hn::PromoteTo(Words(), hn::LoadU(Octets(), bytes + i));
    hn::Store(hn::And(v, hn::Set(Words(), (1U << kBits) - 1)), Words(), &codes[i]);
    if constexpr (kBits < 8) hn::Store(hn::ShiftRight<kBits>(v), Words(), &codes[i + kHalf]);
  }
}

/// Encodes at most kBatch blocks of `filled` elements, from the payload's block `first` on.
template <int kBits>
void encode_batch(const float* x, std::size_t blocks, std::size_t filled,
                  const kernels::LeanRun& run, std::size_t first, std::byte* body) {
  std::array<std::int32_t, kBatch> largest{}, sums{};
  for (std::size_t b = 0; b < blocks; ++b) {
    companded::Statistics statistics;
    for (std::size_t i = 0; i < kBlock; ++i) statistics.add(x[b * kBlock + i]);
    largest[b] = statistics.largest;
    sums[b] = statistics.sums;
  }
  std::array<std::int32_t, kBatch> metadata;
  std::array<float, kBatch> inverse_knees, inverse_steps;
#pragma GCC unroll 1  // An unrolled loop would not be vectorized.
  for (std::size_t b = 0; b < kBatch; ++b) {
    const auto own =
        companded::metadata_of<kBits>({largest[b], sums[b]}, static_cast<std::int32_t>(filled));
    const auto encoder = companded::Encoder<kBits>::of(own);
    metadata[b] = own.bits;
    inverse_knees[b] = encoder.inverse_knee;
    inverse_steps[b] = encoder.inverse_step;
  }

  std::byte* const metadata_at = body + run.layout.metadata_at();
  for (std::size_t b = 0; b < blocks; ++b) {
    std::byte* const out = body + (first + b) * kWords * kBits;
    const companded::Metadata own{metadata[b]};
    store(metadata_at, first + b, static_cast<std::uint16_t>(own.bits));
    if (own.bits == 0 || !own.is_finite()) {
      std::fill_n(out, kWords * kBits, std::byte{0});
      continue;
    }
    const companded::Encoder<kBits> encode{inverse_knees[b], inverse_steps[b], own};
    const std::uint32_t random = companded::random_bits_of(run.seed, first + b);
    alignas(64) Codes codes;
    for (std::size_t i = 0; i < kBlock; ++i)
      codes[i] = encode(x[b * kBlock + i], random * kMultipliers[i]);
    store_codes<kBits>(codes, out);
  }
}

template <int kBits>
HWY_INLINE void decode_block(const std::byte* in, companded::Metadata metadata,
                             std::uint32_t random, float* __restrict out) {
  if (metadata.bits == 0) {
    std::fill_n(out, kBlock, 0.0F);
    return;
  }
  alignas(64) Codes codes;
  load_codes<kBits>(in, codes);
  const auto decoder = companded::Decoder<kBits>::of(metadata);
  for (std::size_t i = 0; i < kBlock; ++i)
    out[i] = decoder.value(codes[i], random * kMultipliers[i]);
  if (decoder.is_ordinary()) return;
  for (std::size_t i = 0; i < kBlock; ++i) out[i] = decoder.finished(out[i], codes[i]);
}

template <int kBits>
void encode_blocks(std::span<const float> input, const kernels::LeanRun& run, std::byte* body) {
  const auto encode = [&](const float* x, std::size_t blocks, std::size_t filled, std::size_t first)
                          HWY_ATTR { encode_batch<kBits>(x, blocks, filled, run, first, body); };
  for_each_batch(input, run, encode);
}

template <int kBits>
void decode_blocks(const std::byte* body, const kernels::LeanRun& run, std::span<float> output,
                   bool adds) {
  const std::byte* const metadata = body + run.layout.metadata_at();
  for_each_block(output, run, adds, [&](std::size_t block, float* out) HWY_ATTR {
    decode_block<kBits>(body + block * kWords * kBits, {load<std::uint16_t>(metadata, block)},
                        companded::random_bits_of(run.seed, block), out);
  });
}

}  // namespace

void encode_lean(std::span<const float> input, const kernels::LeanRun& run, std::byte* body) {
  if (run.layout.bits == 8) return encode_blocks<8>(input, run, body);
  (run.layout.bits == 4 ? encode_blocks<4> : encode_blocks<3>)(input, run, body);
}

void decode_lean(const std::byte* body, const kernels::LeanRun& run, std::span<float> output,
                 bool adds) {
  if (run.layout.bits == 8) return decode_blocks<8>(body, run, output, adds);
  (run.layout.bits == 4 ? decode_blocks<4> : decode_blocks<3>)(body, run, output, adds);
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(encode_lean);
HWY_EXPORT(decode_lean);
}  // namespace

void encode_lean(std::span<const float> input, const LeanRun& run, std::byte* body) {
  HWY_DYNAMIC_DISPATCH(encode_lean)(input, run, body);
}

void decode_lean(const std::byte* body, const LeanRun& run, std::span<float> output, bool adds) {
  HWY_DYNAMIC_DISPATCH(decode_lean)(body, run, output, adds);
}

}  // namespace tersum::compressors::kernels
#endif
