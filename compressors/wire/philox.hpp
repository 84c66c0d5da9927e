// Counter-based random draws: what is drawn depends on who asks for which element, never on order,
// threads, slices or vector width.
//
// Generator: Philox4x32-10 (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011).
// Layout, the same on every device:
//
//   stream key   (k0, k1) = first two words of
//                philox(counter = {key low, key high, step low, step high},
//                       key     = {seed low, seed high})
//   group g      philox(counter = {g low, g high, rank, purpose}, key = {k0, k1}) = 4 words
//   16-bit draw  of element e of the gradient: group e / 8, word (e % 8) / 2, its low half if e is
//                even, its high half if e is odd
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

#include "tersum/compressor.hpp"

namespace tersum::compressors {

namespace kernels {
struct Ahead;
}

/// What the draws are for: separates the streams of one gradient in one step.
enum class Purpose : std::uint32_t {
  Rounding = 1,    ///< one draw per element; ranks differ
  IndexSet = 2,    ///< shared by all ranks: the rank in the counter is 0
  Selection = 16,  ///< two draws per element, as one of 32 bits; ranks differ
  Rotation = 17,   ///< one draw per element, shared by all ranks
  Residual = 18,   ///< one draw per element; ranks differ
  Factors = 64,    ///< shared by all ranks
};

inline constexpr std::size_t kDrawsPerGroup = 8;

/// One stream of draws.
struct DrawStream {
  std::array<std::uint32_t, 2> key;
  std::uint32_t rank;
  std::uint32_t purpose;
};

/// The constants of Philox4x32-10: a round's two multipliers, and what each round adds to the key.
inline constexpr std::uint32_t kPhiloxFactor0 = 0xD2511F53u, kPhiloxFactor1 = 0xCD9E8D57u;
inline constexpr std::uint32_t kPhiloxStep0 = 0x9E3779B9u, kPhiloxStep1 = 0xBB67AE85u;

/// The generator's four words for a counter and a key. Kernels call it too.
constexpr std::array<std::uint32_t, 4> philox(std::array<std::uint32_t, 4> counter,
                                              std::array<std::uint32_t, 2> key) noexcept {
  for (int round = 0; round < 10; ++round) {
    const std::uint64_t first = std::uint64_t{kPhiloxFactor0} * counter[0];
    const std::uint64_t second = std::uint64_t{kPhiloxFactor1} * counter[2];
    counter = {static_cast<std::uint32_t>(second >> 32) ^ counter[1] ^ key[0],
               static_cast<std::uint32_t>(second),
               static_cast<std::uint32_t>(first >> 32) ^ counter[3] ^ key[1],
               static_cast<std::uint32_t>(first)};
    key = {key[0] + kPhiloxStep0, key[1] + kPhiloxStep1};
  }
  return counter;
}

/// The stream of a gradient in a step. Does not depend on context.offset.
DrawStream draw_stream(const SliceContext& context, Purpose purpose) noexcept;

/// The four words of one group.
constexpr std::array<std::uint32_t, 4> draw(const DrawStream& stream,
                                            std::uint64_t group) noexcept {
  return philox({static_cast<std::uint32_t>(group), static_cast<std::uint32_t>(group >> 32),
                 stream.rank, stream.purpose},
                stream.key);
}

/// out[i] = the 16-bit draw of element `first` + i. SIMD; any thread.
void draw_16(const DrawStream& stream, std::uint64_t first, std::span<std::uint16_t> out) noexcept;
/// The same, while memory is fetched.
void draw_16(const DrawStream& stream, std::uint64_t first, std::span<std::uint16_t> out,
             const kernels::Ahead& ahead) noexcept;

}  // namespace tersum::compressors
