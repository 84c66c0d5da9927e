#include "cuda/compressors/elementwise.hpp"

#include <cuda_bf16.h>

#include <string>
#include <type_traits>

#include "cuda/compressors/codec.cuh"
#include "cuda/core/algorithms.cuh"
#include "cuda/core/kernels.hpp"
#include "tersum/error.hpp"

namespace tersum::gpu {
namespace {

struct DivideFour {
  float* values;
  std::size_t count;
  float divisor;
  bool aligned;

  __device__ void operator()(std::size_t group) const {
    const float4 v = load4(values, group * 4, count, aligned);
    store4(values, group * 4, count, aligned,
           make_float4(__fdiv_rn(v.x, divisor), __fdiv_rn(v.y, divisor), __fdiv_rn(v.z, divisor),
                       __fdiv_rn(v.w, divisor)));
  }
};

struct ZeroIfMasked {
  const std::uint32_t* mask;
  float* values;

  __device__ void operator()(std::size_t i) const {
    if ((mask[i / 32] >> i % 32 & 1) != 0) values[i] = 0.0f;
  }
};

template <class T>
struct Widen {
  __host__ __device__ float operator()(T value) const { return static_cast<float>(value); }
};

template <class T>
void widen(const void* input, float* output, std::size_t count, StreamView stream) {
  transform_values(stream, static_cast<const T*>(input), output, count, Widen<T>{});
}

struct AddSender {
  float *values, *sums, *senders;
  bool is_last;

  __device__ void operator()(std::size_t i) const {
    sums[i] += values[i];
    if (values[i] != 0) senders[i] += 1;
    if (is_last) values[i] = __fdiv_rn(sums[i], fmaxf(senders[i], 1));
  }
};

template <class T>
struct OuterPass {
  compressors::OuterStep step;
  T* own;

  __device__ void operator()(std::size_t i) const {
    const std::size_t place = step.tiles.place(i / step.tiles.columns, i % step.tiles.columns);
    const float value = step(i, place, static_cast<float>(own[i]));
    if (step.pass == compressors::OuterStep::Pass::Follow) own[i] = static_cast<T>(value);
  }
};

template <class T>
void run_outer_pass(StreamView stream, const compressors::OuterStep& step, void* parameter) {
  for_each_index(stream, step.tiles.rows * step.tiles.columns,
                 OuterPass<T>{step, static_cast<T*>(parameter)});
}

/// The type in which elements of type T are multiplied and added.
template <class T>
using Wide = std::conditional_t<std::is_same_v<T, double>, double, float>;

template <class T>
struct SubtractMomentum {
  T *values, *next;
  const T* last;
  Wide<T> momentum;

  __device__ void operator()(std::size_t i) const {
    const T value = next[i] = values[i];
    values[i] =
        static_cast<T>(static_cast<Wide<T>>(value) - momentum * static_cast<Wide<T>>(last[i]));
  }
};

template <class T>
struct Multiply {
  T* values;
  Wide<T> factor;

  __device__ void operator()(std::size_t i) const {
    values[i] = static_cast<T>(static_cast<Wide<T>>(values[i]) * factor);
  }
};

/// Calls `function` with `values` as a pointer to the elements of a floating dtype.
template <class Function>
void with_elements(void* values, DType dtype, Function function) {
  if (dtype == DType::Float16) return function(static_cast<__half*>(values));
  if (dtype == DType::BFloat16) return function(static_cast<__nv_bfloat16*>(values));
  if (dtype == DType::Float64) return function(static_cast<double*>(values));
  function(static_cast<float*>(values));
}

__global__ void stand_for_elementwise() {}

}  // namespace

void divide(StreamView stream, float* values, std::size_t count, float divisor) {
  for_each_index(stream, (count + 3) / 4,
                 DivideFour{values, count, divisor, is_vector_aligned(values)});
}

void apply_mask(StreamView stream, const std::uint32_t* mask, float* values, std::size_t count) {
  for_each_index(stream, count, ZeroIfMasked{mask, values});
}

void fill_words(StreamView stream, std::uint32_t* words, std::size_t count, std::uint32_t value) {
  fill_values(stream, words, count, value);
}

void widen_halves(const void* input, DType dtype, float* output, std::size_t count,
                  StreamView stream) {
  if (dtype == DType::Float16) return widen<__half>(input, output, count, stream);
  if (dtype == DType::BFloat16) return widen<__nv_bfloat16>(input, output, count, stream);
  throw Error(Code::InvalidArgument, std::string(to_string(dtype)) + " is no 16-bit float");
}

void add_sender(StreamView stream, float* values, float* sums, float* senders, std::size_t count,
                bool is_last) {
  for_each_index(stream, count, AddSender{values, sums, senders, is_last});
}

void run_outer_step(StreamView stream, const compressors::OuterStep& step, void* parameter,
                    DType dtype) {
  if (dtype == DType::Float16) return run_outer_pass<__half>(stream, step, parameter);
  if (dtype == DType::BFloat16) return run_outer_pass<__nv_bfloat16>(stream, step, parameter);
  run_outer_pass<float>(stream, step, parameter);
}

void subtract_momentum(StreamView stream, void* values, std::size_t count, DType dtype,
                       double momentum, const void* last, void* next) {
  with_elements(values, dtype, [&]<class T>(T* typed) {
    for_each_index(stream, count,
                   SubtractMomentum<T>{typed, static_cast<T*>(next), static_cast<const T*>(last),
                                       static_cast<Wide<T>>(momentum)});
  });
}

void multiply(StreamView stream, void* values, std::size_t count, DType dtype, double factor) {
  with_elements(values, dtype, [&]<class T>(T* typed) {
    for_each_index(stream, count, Multiply<T>{typed, static_cast<Wide<T>>(factor)});
  });
}

void load_elementwise() {
  load_module(elementwise_kernel());
}

const void* elementwise_kernel() {
  prepare_algorithms();
  return reinterpret_cast<const void*>(stand_for_elementwise);
}

}  // namespace tersum::gpu
