// CUDA C++ for a host compiler: the first include of every rewritten .cu file.
#pragma once

#include <cuda_bf16.h>
#include <cuda_fp16.h>
#include <cuda_runtime.h>

#include <cmath>
#include <cstdint>
#include <cstring>
#include <type_traits>

#include "simgpu/launch.hpp"
#include "simgpu/ptx.hpp"
#include "simgpu/threads.hpp"

// NOLINTBEGIN(bugprone-reserved-identifier): these are CUDA's names.

// CUDA's headers make nothing of __global__, __device__ and so on for other compilers.
#undef __launch_bounds__
#define __launch_bounds__(...)

// rewrite.py turns the #if that asks for it into an if.
#define TERSUM_CUDA_ARCH simgpu::architecture()

namespace simgpu {

/// A variable in shared memory. Each declaration has a type of its own.
template <class Declaration>
Declaration& shared_variable() {
  static char key;
  return *static_cast<Declaration*>(static_shared_memory(&key, sizeof(Declaration)));
}

template <class T>
T shuffle(unsigned mask, T value, unsigned lane) {
  static_assert(sizeof(T) <= sizeof(std::uint64_t));
  std::uint64_t bits = 0;
  std::memcpy(&bits, &value, sizeof(T));
  const WarpValues& values = meet_warp(mask, WarpOperation::Shuffle, bits);
  if (lane >= kWarpSize) return value;
  if ((values.present >> lane & 1) == 0) trap("a shuffle reads a lane that has ended");
  std::memcpy(&value, &values.of_lane[lane], sizeof(T));
  return value;
}

/// Folds the values of all lanes with join(so_far, value, lane).
template <class Join>
unsigned reduce_warp(unsigned mask, WarpOperation operation, unsigned value, Join join) {
  WarpValues& values = meet_warp(mask, operation, value);
  if (!values.is_reduced) {
    values.reduced = 0;
    for (unsigned lane = 0; lane < kWarpSize; ++lane) {
      if ((values.present >> lane & 1) != 0)
        values.reduced = join(values.reduced, static_cast<unsigned>(values.of_lane[lane]), lane);
    }
    values.is_reduced = true;
  }
  return values.reduced;
}

inline unsigned lane() {
  return threadIdx.x % kWarpSize;
}

}  // namespace simgpu

// What cuda_runtime.h declares for nvcc alone.

template <class... Parameters>
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, void (*kernel)(Parameters...)) {
  return cudaFuncGetAttributes(attributes, reinterpret_cast<const void*>(kernel));
}

template <class... Parameters>
cudaError_t cudaFuncSetAttribute(void (*kernel)(Parameters...), cudaFuncAttribute attribute,
                                 int value) {
  return cudaFuncSetAttribute(reinterpret_cast<const void*>(kernel), attribute, value);
}

// Order. A kernel that may start early starts when the one before it has ended.

inline void cudaGridDependencySynchronize() {}
inline void cudaTriggerProgrammaticLaunchCompletion() {}
inline void __threadfence_block() {}
inline void __threadfence() {
  __atomic_thread_fence(__ATOMIC_ACQ_REL);
}

inline void __syncthreads() {
  simgpu::meet_block(0, 0, false);
}
inline int __syncthreads_count(int vote) {
  return static_cast<int>(simgpu::meet_block(0, 0, vote != 0));
}
inline int __syncthreads_or(int vote) {
  return __syncthreads_count(vote) != 0;
}
inline int __syncthreads_and(int vote) {
  return __syncthreads_count(!vote) == 0;
}

// Warps.

inline void __syncwarp(unsigned mask = ~0u) {
  simgpu::meet_warp(mask, simgpu::WarpOperation::Sync, 0);
}
template <class T>
T __shfl_sync(unsigned mask, T value, int lane) {
  return simgpu::shuffle(mask, value, static_cast<unsigned>(lane) % simgpu::kWarpSize);
}
template <class T>
T __shfl_up_sync(unsigned mask, T value, unsigned distance) {
  return simgpu::shuffle(mask, value, simgpu::lane() - distance);
}
template <class T>
T __shfl_down_sync(unsigned mask, T value, unsigned distance) {
  return simgpu::shuffle(mask, value, simgpu::lane() + distance);
}
template <class T>
T __shfl_xor_sync(unsigned mask, T value, int bits) {
  return simgpu::shuffle(mask, value, simgpu::lane() ^ static_cast<unsigned>(bits));
}
inline unsigned __ballot_sync(unsigned mask, int vote) {
  const auto join = [](unsigned all, unsigned one, unsigned lane) { return all | one << lane; };
  return simgpu::reduce_warp(mask, simgpu::WarpOperation::Ballot, vote != 0, join);
}
inline int __all_sync(unsigned mask, int vote) {
  return __ballot_sync(mask, !vote) == 0;
}
inline int __any_sync(unsigned mask, int vote) {
  return __ballot_sync(mask, vote) != 0;
}
inline unsigned __reduce_add_sync(unsigned mask, unsigned value) {
  simgpu::require_architecture(800);
  const auto join = [](unsigned all, unsigned one, unsigned) { return all + one; };
  return simgpu::reduce_warp(mask, simgpu::WarpOperation::Add, value, join);
}
inline unsigned __reduce_max_sync(unsigned mask, unsigned value) {
  simgpu::require_architecture(800);
  const auto join = [](unsigned all, unsigned one, unsigned) { return all > one ? all : one; };
  return simgpu::reduce_warp(mask, simgpu::WarpOperation::Max, value, join);
}

// Memory.

inline std::size_t __cvta_generic_to_shared(const void* address) {
  return static_cast<const char*>(address) - static_cast<char*>(simgpu::dynamic_shared_memory());
}
template <class T>
SIMGPU_INLINE T __ldg(const T* from) {
  return *simgpu::aligned(from);
}
template <class T>
SIMGPU_INLINE T __ldcg(const T* from) {
  return *simgpu::aligned(from);
}
/// The ledger must see 16 bytes as one access, which g++ would split or repeat.
using SimgpuVector = unsigned __attribute__((vector_size(16), may_alias));
template <class T>
SIMGPU_INLINE T __ldcs(const T* from) {
  if constexpr (sizeof(T) == 16) {
    const SimgpuVector whole =
        *reinterpret_cast<const volatile SimgpuVector*>(simgpu::aligned(from));
    return __builtin_bit_cast(T, whole);
  } else {
    return *simgpu::aligned(from);
  }
}
template <class T>
SIMGPU_INLINE void __stcs(T* to, std::type_identity_t<T> value) {
  if constexpr (sizeof(T) == 16) {
    *reinterpret_cast<volatile SimgpuVector*>(simgpu::aligned(to)) =
        __builtin_bit_cast(SimgpuVector, value);
  } else {
    *simgpu::aligned(to) = value;
  }
}
template <class T>
T atomicAdd(T* address, std::type_identity_t<T> value) {
  return __atomic_fetch_add(address, value, __ATOMIC_RELAXED);
}
template <class T>
T atomicAnd(T* address, std::type_identity_t<T> value) {
  return __atomic_fetch_and(address, value, __ATOMIC_RELAXED);
}
template <class T>
T atomicOr(T* address, std::type_identity_t<T> value) {
  return __atomic_fetch_or(address, value, __ATOMIC_RELAXED);
}
template <class T>
T atomicExch(T* address, std::type_identity_t<T> value) {
  return __atomic_exchange_n(address, value, __ATOMIC_RELAXED);
}
template <class T>
T atomicCAS(T* address, std::type_identity_t<T> expected, std::type_identity_t<T> value) {
  return __sync_val_compare_and_swap(address, expected, value);
}

// Arithmetic.

using std::isfinite, std::isinf, std::isnan, std::signbit;

template <class A, class B, class Common = std::common_type_t<A, B>>
SIMGPU_INLINE Common min(A a, B b) {
  return Common(b) < Common(a) ? b : a;
}
template <class A, class B, class Common = std::common_type_t<A, B>>
SIMGPU_INLINE Common max(A a, B b) {
  return Common(a) < Common(b) ? b : a;
}
SIMGPU_INLINE int __popc(unsigned x) {
  return __builtin_popcount(x);
}
SIMGPU_INLINE int __ffs(int x) {
  return __builtin_ffs(x);
}
SIMGPU_INLINE int __clz(int x) {
  return x == 0 ? 32 : __builtin_clz(static_cast<unsigned>(x));
}
SIMGPU_INLINE unsigned __vadd2(unsigned a, unsigned b) {
  return ((a + b) & 0xffffu) | ((a >> 16) + (b >> 16)) << 16;
}
SIMGPU_INLINE unsigned __vsub2(unsigned a, unsigned b) {
  return ((a - b) & 0xffffu) | ((a >> 16) - (b >> 16)) << 16;
}
SIMGPU_INLINE unsigned __funnelshift_r(unsigned low, unsigned high, unsigned bits) {
  return static_cast<unsigned>((std::uint64_t{high} << 32 | low) >> (bits & 31));
}
SIMGPU_INLINE unsigned __float_as_uint(float x) {
  return __builtin_bit_cast(unsigned, x);
}
SIMGPU_INLINE float __uint_as_float(unsigned x) {
  return __builtin_bit_cast(float, x);
}
SIMGPU_INLINE long long __double_as_longlong(double x) {
  return __builtin_bit_cast(long long, x);
}
SIMGPU_INLINE double __longlong_as_double(long long x) {
  return __builtin_bit_cast(double, x);
}
SIMGPU_INLINE float __double2float_rn(double x) {
  return static_cast<float>(x);
}
SIMGPU_INLINE float __fadd_rn(float a, float b) {
  return simgpu::canonical(a + b);
}
SIMGPU_INLINE float __fsub_rn(float a, float b) {
  return simgpu::canonical(a - b);
}
SIMGPU_INLINE float __fmul_rn(float a, float b) {
  return simgpu::canonical(a * b);
}
SIMGPU_INLINE float __fdiv_rn(float a, float b) {
  return simgpu::canonical(a / b);
}
SIMGPU_INLINE float __frcp_rn(float a) {
  return simgpu::canonical(1.0f / a);
}
SIMGPU_INLINE float __fmaf_rn(float a, float b, float c) {
  return simgpu::canonical(__builtin_fmaf(a, b, c));
}
/// Rounds down: the rounding error of a sum is itself a float, so its sign is known.
inline float __fadd_rd(float a, float b) {
  const float sum = a + b, part = sum - a;
  const float error = (a - (sum - part)) + (b - part);
  return error < 0 ? std::nextafter(sum, -INFINITY) : simgpu::canonical(sum);
}

// NOLINTEND(bugprone-reserved-identifier)
