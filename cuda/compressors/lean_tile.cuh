// How the kernels of lean get at memory, and hold a block. Each lane works on a block of 64 elements
// by itself, so the rotation needs no shuffle. A warp moves its 32 blocks through shared memory, in
// whole lines.
#pragma once

#include <cuda_bf16.h>

#include <cfloat>

#include "compressors/wire/lean_format.hpp"
#include "cuda/compressors/codec.cuh"

namespace tersum::gpu::lean_tile {

namespace lean = compressors::lean;

inline constexpr int kBlock = lean::kBlock;
/// Elements of a warp.
inline constexpr std::size_t kElements = 32 * kBlock;

/// 128 bytes of each lane's block, in pieces of 16. The ninth piece keeps lanes on different banks.
struct Stage {
  uint4 pieces[32][9];
};

/// An array on the device, and the place in it of a warp's first element.
template <DType kType>
struct Tile {
  using Bits = std::conditional_t<kType == DType::Float32, std::uint32_t, std::uint16_t>;
  static constexpr int kPerPiece = 16 / sizeof(Bits), kPasses = kBlock / kPerPiece / 8;

  Bits* first;
  /// Elements from there on.
  std::size_t left;

  __device__ bool is_plain() const {
    return left >= kElements && reinterpret_cast<std::uintptr_t>(first) % 16 == 0;
  }
  /// The first element of the piece that this lane moves in a turn of a pass.
  __device__ static unsigned element(int pass, int turn) {
    const unsigned lane = threadIdx.x % 32;
    return (4 * turn + lane / 8) * kBlock + (8 * pass + lane % 8) * kPerPiece;
  }
  __device__ static uint4& moved(Stage& stage, int turn) {
    const unsigned lane = threadIdx.x % 32;
    return stage.pieces[4 * turn + lane / 8][lane % 8];
  }
};

/// A piece at the end of an array, or of one that is not aligned. Zeros beyond the end.
template <class Bits>
__device__ __noinline__ uint4 load_odd_piece(const Bits* first, unsigned at, std::size_t left) {
  constexpr unsigned kPerWord = 4 / sizeof(Bits);
  std::uint32_t words[4] = {};
#pragma unroll
  for (unsigned i = 0; i < 4 * kPerWord; ++i) {
    if (at + i < left) words[i / kPerWord] |= std::uint32_t{first[at + i]} << (i % kPerWord * 16);
  }
  return make_uint4(words[0], words[1], words[2], words[3]);
}

/// Stores a pass at the end of an array, or of one that is not aligned. A call of a function in
/// its place would make the decoders spill the block from their registers.
template <DType kType>
__device__ __forceinline__ void store_odd_pass(const Tile<kType>& tile, const Stage& stage,
                                               int pass) {
  using Bits = typename Tile<kType>::Bits;
  constexpr unsigned kPerRow = 8 * Tile<kType>::kPerPiece;
#pragma unroll 1
  for (unsigned i = threadIdx.x % 32; i < 32 * kPerRow; i += 32) {
    const unsigned at = i / kPerRow * kBlock + pass * kPerRow + i % kPerRow;
    const auto* const row = reinterpret_cast<const std::byte*>(stage.pieces[i / kPerRow]);
    if (at < tile.left) tile.first[at] = reinterpret_cast<const Bits*>(row)[i % kPerRow];
  }
}

/// The one or two elements of a word.
template <DType kType>
__device__ inline void widen(std::uint32_t word, float* x) {
  if constexpr (kType == DType::Float32) {
    x[0] = float_of(word);
  } else if constexpr (kType == DType::BFloat16) {
    x[0] = float_of(word << 16);
    x[1] = float_of(word & 0xffff0000u);
  } else {
    x[0] = __half2float(__ushort_as_half(static_cast<std::uint16_t>(word)));
    x[1] = __half2float(__ushort_as_half(static_cast<std::uint16_t>(word >> 16)));
  }
}

template <DType kType>
__device__ inline std::uint32_t narrow(const float* x) {
  if constexpr (kType == DType::Float32) {
    return bits_of(x[0]);
  } else if constexpr (kType == DType::BFloat16) {
    const __nv_bfloat162_raw pair = __floats2bfloat162_rn(x[0], x[1]);
    return pair.x | std::uint32_t{pair.y} << 16;
  } else {
    const __half2_raw pair = __floats2half2_rn(x[0], x[1]);
    return pair.x | std::uint32_t{pair.y} << 16;
  }
}

/// x = this lane's block. All lanes of the warp call it.
template <DType kType>
__device__ __forceinline__ void load(const Tile<kType>& tile, Stage& stage, float (&x)[kBlock]) {
  using T = Tile<kType>;
  uint4 pieces[8 * T::kPasses];  // all loads are in flight before the first is used
  if (tile.is_plain()) {
#pragma unroll
    for (int i = 0; i < 8 * T::kPasses; ++i)
      pieces[i] = __ldcs(reinterpret_cast<const uint4*>(tile.first + T::element(i / 8, i % 8)));
  } else {
#pragma unroll
    for (int i = 0; i < 8 * T::kPasses; ++i)
      pieces[i] = load_odd_piece(tile.first, T::element(i / 8, i % 8), tile.left);
  }
#pragma unroll
  for (int pass = 0; pass < T::kPasses; ++pass) {
#pragma unroll
    for (int turn = 0; turn < 8; ++turn) T::moved(stage, turn) = pieces[8 * pass + turn];
    __syncwarp();
#pragma unroll
    for (int p = 0; p < 8; ++p) {
      const uint4 piece = stage.pieces[threadIdx.x % 32][p];
      const std::uint32_t words[4] = {piece.x, piece.y, piece.z, piece.w};
#pragma unroll
      for (int w = 0; w < 4; ++w)
        widen<kType>(words[w], &x[(8 * pass + p) * T::kPerPiece + w * T::kPerPiece / 4]);
    }
    __syncwarp();
  }
}

/// The way back, rounded to nearest even. Writes nothing beyond the end.
template <DType kType>
__device__ __forceinline__ void store(const Tile<kType>& tile, Stage& stage,
                                      const float (&x)[kBlock]) {
  using T = Tile<kType>;
  constexpr int kPerWord = T::kPerPiece / 4;
#pragma unroll
  for (int pass = 0; pass < T::kPasses; ++pass) {
#pragma unroll
    for (int p = 0; p < 8; ++p) {
      const float* const from = &x[(8 * pass + p) * T::kPerPiece];
      stage.pieces[threadIdx.x % 32][p] =
          make_uint4(narrow<kType>(from), narrow<kType>(from + kPerWord),
                     narrow<kType>(from + 2 * kPerWord), narrow<kType>(from + 3 * kPerWord));
    }
    __syncwarp();
    if (tile.is_plain()) {
#pragma unroll
      for (int turn = 0; turn < 8; ++turn)
        __stcs(reinterpret_cast<uint4*>(tile.first + T::element(pass, turn)),
               T::moved(stage, turn));
    } else {
      store_odd_pass(tile, stage, pass);
    }
    __syncwarp();
  }
}

/// The Hadamard transform of each run of 2^kStages places.
template <int kStages = 6>
__device__ __forceinline__ void hadamard(float (&x)[kBlock]) {
#pragma unroll
  for (int stage = 0; stage < kStages; ++stage) {
#pragma unroll
    for (int pair = 0; pair < kBlock / 2; ++pair) {
      const int distance = 1 << stage, low = pair / distance * 2 * distance + pair % distance;
      const float a = x[low], b = x[low + distance];
      x[low] = __fadd_rn(a, b);
      x[low + distance] = __fsub_rn(a, b);
    }
  }
}

/// x = x * step * sign, and +0 if the step is 0.
__device__ __forceinline__ void scale_back(float (&x)[kBlock], std::uint32_t step,
                                           const float (&signs)[kBlock]) {
  const float zero = step == 0 ? 0.0f : -0.0f;  // adding -0 changes no bit
#pragma unroll
  for (int i = 0; i < kBlock; ++i)
    x[i] = __fmaf_rn(__fmul_rn(x[i], float_of(step << 16)), signs[i], zero);
}

/// A decoded element of a block that may have zeros, overflow or be poisoned.
__device__ __forceinline__ float finished(float value, std::uint32_t step, bool is_zero) {
  if (step >= lean::kNotFinite) return float_of(kPoisonBits);
  return is_zero ? 0.0f : fminf(fmaxf(value, -FLT_MAX), FLT_MAX);
}

/// The largest or the smallest magnitude, in four chains side by side. Ignores NaN.
template <bool kLargest>
__device__ __forceinline__ float extreme(const float (&x)[kBlock]) {
  const auto better = [](float a, float b) { return kLargest ? fmaxf(a, b) : fminf(a, b); };
  float best[4] = {fabsf(x[0]), fabsf(x[1]), fabsf(x[2]), fabsf(x[3])};
#pragma unroll
  for (int i = 4; i < kBlock; ++i) best[i % 4] = better(best[i % 4], fabsf(x[i]));
  return better(better(best[0], best[1]), better(best[2], best[3]));
}

}  // namespace tersum::gpu::lean_tile
