// All passes of twins, as one module for load_kernels(); and those that every twin needs.
#include "cuda/twins/chunked_topk.cuh"
#include "cuda/twins/demo.cuh"
#include "cuda/twins/feedback.cuh"
#include "cuda/twins/hadamard.cuh"
#include "cuda/twins/quantisers.cuh"
#include "cuda/twins/round_passes.cuh"

namespace tersum::gpu::twins {

void zero_nonfinite(tersum::Stream stream, float* values, std::size_t count) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    if (!is_finite(values[i])) values[i] = 0;
  });
}

void fill(tersum::Stream stream, float* values, std::size_t count, float value) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) { values[i] = value; });
}

template <class Bits>
void find_exponent(tersum::Stream stream, const void* values, std::size_t count, Bits mask,
                   std::uint32_t* found) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    if ((static_cast<const Bits*>(values)[i] & mask) == mask) *found = 1;
  });
}

void find_nonfinite(tersum::Stream stream, const void* values, std::size_t count, DType dtype,
                    std::uint32_t* found) {
  if (dtype == DType::Float16) find_exponent<std::uint16_t>(stream, values, count, 0x7c00, found);
  if (dtype == DType::BFloat16) find_exponent<std::uint16_t>(stream, values, count, 0x7f80, found);
  if (dtype == DType::Float32) find_exponent(stream, values, count, kInfinity, found);
  if (dtype == DType::Float64)
    find_exponent(stream, values, count, std::uint64_t{0x7ff} << 52, found);
}

void copy([[maybe_unused]] tersum::Stream stream, void* to, const void* from, std::size_t bytes) {
#ifdef __CUDACC__
  copy_by_kernel(stream, to, from, bytes);
#else
  if (bytes > 0) std::memcpy(to, from, bytes);
#endif
}

std::unique_ptr<Coder> Coder::make(const Recipe& recipe) {
  if (recipe.chunk > 0) return std::make_unique<ChunkedTopK>(recipe.chunk, recipe.keep.k);
  auto coder = make_quantiser(recipe);
  if (!coder || !recipe.rotation) return coder;
  return rotated(std::move(coder), *recipe.rotation);
}

std::unique_ptr<Coder> Coder::rotated(std::unique_ptr<Coder> base, RotationScale scale) {
  return std::make_unique<Rotated>(std::move(base), scale);
}

void Coder::encode(const Call& call, const float* input, std::byte* payload) const {
  const PayloadHeader head = header(call.count);
  for_each(call.stream, 1,
           [=] TERSUM_PASS(std::size_t) { *reinterpret_cast<PayloadHeader*>(payload) = head; });
  encode_body(call, input, reinterpret_cast<Byte*>(payload) + kHeaderBytes);
}

void Coder::check(const Call& call, const std::byte* payload, std::uint32_t* fault) const {
  const PayloadHeader head = header(call.count);
  check_body(call, reinterpret_cast<const Byte*>(payload) + kHeaderBytes, fault);
  for_each(call.stream, kHeaderBytes, [=] TERSUM_PASS(std::size_t i) {
    if (payload[i] != reinterpret_cast<const std::byte*>(&head)[i]) *fault = kHeader;
  });
}

void Coder::decode(const Call& call, const std::byte* payload, const Target& target) const {
  decode_body(call, reinterpret_cast<const Byte*>(payload) + kHeaderBytes, target);
}

}  // namespace tersum::gpu::twins

#ifdef __CUDACC__
namespace tersum::gpu {

static __global__ void stand_for_twins() {}

const void* twins_kernel() {
  prepare_algorithms();
  return reinterpret_cast<const void*>(stand_for_twins);
}

}  // namespace tersum::gpu
#endif
