#include "cuda/compressors/gather.hpp"

#include <cstdint>
#include <string>

#include "compressors/wire/lean_math.hpp"
#include "cuda/compressors/codec.cuh"
#include "cuda/core/kernels.hpp"
#include "tersum/error.hpp"

namespace tersum::gpu {
namespace {

constexpr int kThreads = 256;
constexpr int kEach = 8;  // elements per thread
constexpr std::size_t kTile = kThreads * kEach;

__device__ float widen(std::uint16_t x, bool brain) {
  return brain ? float_of_bfloat(x) : float_of_half(x);
}
__device__ std::uint16_t narrow(float x, bool brain) {
  return brain ? bfloat_of(x) : half_of(x);
}
/// As the CPU's: a NaN keeps its sign and what fits of its payload.
__device__ float narrow(double x) {
  const auto bits = static_cast<std::uint64_t>(__double_as_longlong(x));
  if ((bits & 0x7fffffffffffffffull) <= 0x7ff0000000000000ull) return __double2float_rn(x);
  return float_of(static_cast<std::uint32_t>(bits >> 32 & 0x80000000u) | 0x7fc00000u |
                  static_cast<std::uint32_t>(bits >> 29 & 0x3fffffu));
}
__device__ double widen(float x) {
  const std::uint64_t bits = bits_of(x);
  if (magnitude_of(x) <= kInfinityBits) return static_cast<double>(x);
  return __longlong_as_double(static_cast<long long>(
      (bits & 0x80000000u) << 32 | 0x7ff8000000000000ull | (bits & 0x3fffffu) << 29));
}

struct alignas(16) Floats {
  float x[4];
};
struct alignas(16) Halves {
  std::uint16_t x[8];
};
struct alignas(16) Doubles {
  double x[2];
};

__device__ float read(const std::byte* data, DType dtype, std::size_t i) {
  switch (dtype) {
    case DType::Float64:
      return narrow(reinterpret_cast<const double*>(data)[i]);
    case DType::Float32:
      return reinterpret_cast<const float*>(data)[i];
    default:
      return widen(reinterpret_cast<const std::uint16_t*>(data)[i], dtype == DType::BFloat16);
  }
}

__device__ void write(std::byte* data, DType dtype, std::size_t i, float x) {
  switch (dtype) {
    case DType::Float64:
      reinterpret_cast<double*>(data)[i] = widen(x);
      return;
    case DType::Float32:
      reinterpret_cast<float*>(data)[i] = x;
      return;
    default:
      reinterpret_cast<std::uint16_t*>(data)[i] = narrow(x, dtype == DType::BFloat16);
  }
}

/// Elements i .. i + 7, aligned to 16 bytes.
__device__ void read8(const std::byte* data, DType dtype, std::size_t i, float (&x)[kEach]) {
  if (dtype == DType::Float32) {
    const auto* v = reinterpret_cast<const Floats*>(data) + i / 4;
    const Floats two[2] = {v[0], v[1]};
#pragma unroll
    for (int c = 0; c < kEach; ++c) x[c] = two[c / 4].x[c % 4];
  } else if (dtype == DType::Float64) {
    const auto* v = reinterpret_cast<const Doubles*>(data) + i / 2;
    const Doubles four[4] = {v[0], v[1], v[2], v[3]};
#pragma unroll
    for (int c = 0; c < kEach; ++c) x[c] = narrow(four[c / 2].x[c % 2]);
  } else {
    const Halves v = reinterpret_cast<const Halves*>(data)[i / 8];
#pragma unroll
    for (int c = 0; c < kEach; ++c) x[c] = widen(v.x[c], dtype == DType::BFloat16);
  }
}

__device__ void write8(std::byte* data, DType dtype, std::size_t i, const float (&x)[kEach]) {
  if (dtype == DType::Float32) {
    auto* v = reinterpret_cast<Floats*>(data) + i / 4;
    v[0] = {{x[0], x[1], x[2], x[3]}};
    v[1] = {{x[4], x[5], x[6], x[7]}};
  } else if (dtype == DType::Float64) {
    auto* v = reinterpret_cast<Doubles*>(data) + i / 2;
#pragma unroll
    for (int c = 0; c < kEach; c += 2) v[c / 2] = {{widen(x[c]), widen(x[c + 1])}};
  } else {
    Halves v;
#pragma unroll
    for (int c = 0; c < kEach; ++c) v.x[c] = narrow(x[c], dtype == DType::BFloat16);
    reinterpret_cast<Halves*>(data)[i / 8] = v;
  }
}

struct Terms {
  const std::byte* data[kMostTerms];
  int count;
};

__device__ float divided(float sum, float divisor, float limit) {
  return compressors::lean::saturated(divisor == 1 ? sum : __fdiv_rn(sum, divisor), limit);
}

/// One tile per block.
__global__ __launch_bounds__(kThreads) void gather_tiles(const __grid_constant__ Terms terms,
                                                         DType dtype, float divisor, float limit,
                                                         std::byte* output, DType output_dtype,
                                                         std::size_t count, bool aligned) {
  const std::size_t tile = std::size_t{blockIdx.x} * kTile;
  if (aligned && count - tile >= kTile) {
    const std::size_t i = tile + std::size_t{threadIdx.x} * kEach;
    float sums[kEach], x[kEach];
    read8(terms.data[0], dtype, i, sums);
    for (int t = 1; t < terms.count; ++t) {
      read8(terms.data[t], dtype, i, x);
#pragma unroll
      for (int c = 0; c < kEach; ++c) sums[c] += x[c];
    }
#pragma unroll
    for (int c = 0; c < kEach; ++c) sums[c] = divided(sums[c], divisor, limit);
    write8(output, output_dtype, i, sums);
    return;
  }
  for (std::size_t i = tile + threadIdx.x; i < count && i < tile + kTile; i += kThreads) {
    float sum = read(terms.data[0], dtype, i);
    for (int t = 1; t < terms.count; ++t) sum += read(terms.data[t], dtype, i);
    write(output, output_dtype, i, divided(sum, divisor, limit));
  }
}

/// Returns whether `data` is aligned for wide accesses.
bool check_elements(const void* data, DType dtype) {
  if (!is_floating(dtype)) {
    throw Error(Code::InvalidArgument,
                "gather: " + std::string(to_string(dtype)) + " is no floating type");
  }
  const auto address = reinterpret_cast<std::uintptr_t>(data);
  if (address % element_bytes(dtype) != 0) {
    throw Error(Code::InvalidArgument,
                "gather: data is not aligned to " + std::string(to_string(dtype)));
  }
  return address % 16 == 0;
}

}  // namespace

void gather(StreamView stream, std::span<const void* const> terms, DType dtype, float divisor,
            void* output, DType output_dtype, std::size_t count, float limit) {
  if (terms.empty() || terms.size() > kMostTerms) {
    throw Error(Code::InvalidArgument, "gather: " + std::to_string(terms.size()) +
                                           " terms; it takes 1 to " + std::to_string(kMostTerms));
  }
  bool aligned = check_elements(output, output_dtype);
  Terms all{};
  for (const void* const term : terms) {
    aligned = check_elements(term, dtype) && aligned;
    all.data[all.count++] = static_cast<const std::byte*>(term);
  }
  if (count == 0) return;
  const auto tiles = static_cast<unsigned>((count + kTile - 1) / kTile);
  gather_tiles<<<tiles, kThreads, 0, stream.get()>>>(
      all, dtype, divisor, limit, static_cast<std::byte*>(output), output_dtype, count, aligned);
  check_launch("gather");
}

const void* gather_kernel() {
  return reinterpret_cast<const void*>(gather_tiles);
}

}  // namespace tersum::gpu
