// DeviceCompressor of lean (compressors/methods/quantisers/lean.cpp). Each call is one kernel, which
// reads or writes fp32, fp16 or bf16 itself. No warp waits for another.
#include <cfloat>
#include <cmath>
#include <string>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressors/lean_tile.cuh"
#include "cuda/compressors/methods.hpp"
#include "cuda/core/kernels.hpp"

namespace tersum::gpu {
namespace {

namespace lean = compressors::lean;
using lean_tile::kBlock;
using lean_tile::Stage;
using lean_tile::Tile;

constexpr int kWords = lean::kWords, kWarps = 4, kThreads = 32 * kWarps;

/// What all blocks of a payload share.
struct alignas(16) Places {
  std::uint32_t draws[kBlock];
  /// The sign; for an encoder it is divided by 64.
  float factors[kBlock];

  constexpr void set(lean::Seed seed, std::uint32_t place, float size) {
    draws[place] = seed.of_place(place);
    factors[place] = draws[place] >> 31 != 0 ? -size : size;
  }
  __device__ float dither(int place, std::uint32_t of_block) const {
    return float_of(((draws[place] + of_block) & lean::kFraction) | lean::kOne);
  }
};

/// A block on the wire.
struct Coded {
  std::uint32_t words[kWords];
  std::uint32_t step;
};

__device__ __forceinline__ void hadamard(float (&x)[kBlock]) {
#pragma unroll
  for (int stage = 0; stage < 6; ++stage) {
#pragma unroll
    for (int pair = 0; pair < kBlock / 2; ++pair) {
      const int distance = 1 << stage, low = pair / distance * 2 * distance + pair % distance;
      const float a = x[low], b = x[low + distance];
      x[low] = __fadd_rn(a, b);
      x[low + distance] = __fsub_rn(a, b);
    }
  }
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

/// True if one of the first `filled` elements is zero. Then `words`, which were 0, tell all zeros.
__device__ __forceinline__ bool mark_zeros(const float (&x)[kBlock], std::size_t filled,
                                           std::uint32_t (&words)[kWords]) {
  if (extreme<false>(x) != 0) return false;
  unsigned first = kBlock;
#pragma unroll
  for (int i = kBlock - 1; i >= 0; --i) {
    if (x[i] != 0) continue;
    words[i % kWords] |= 1u << i / kWords;
    first = i;
  }
  if (first < filled) return true;
#pragma unroll
  for (std::uint32_t& word : words) word = 0;
  return false;
}

__device__ __forceinline__ Coded encode_block(float (&x)[kBlock], std::size_t filled, int bits,
                                              const Places& places, std::uint32_t of_block) {
  Coded coded{};
  const bool masked = mark_zeros(x, filled, coded.words);
#pragma unroll
  for (int i = 0; i < kBlock; ++i) x[i] = __fmul_rn(x[i], places.factors[i]);
  hadamard(x);
  // Each result depends on each element, so one tells whether all are finite.
  if (magnitude_of(x[0]) >= kInfinityBits) return {{}, lean::kPoisoned};
  const float largest = extreme<true>(x);
  if (largest == 0) return {};
  const int width = masked ? bits - 1 : bits;
  const std::uint32_t step =
      lean::step_above(bits_of(__fmul_rn(largest, lean::inverse_reach(width))));
  const float inverse = __frcp_rn(float_of(step << 16));
  const float rounder = lean::kRounder + static_cast<float>(lean::centre(width));
  // Codes are added with the rounder's bits above them, which are taken off once.
  const std::uint32_t levels = 1u << width;
  std::uint32_t rounders = 0;
#pragma unroll
  for (int k = 7; k >= 0; --k) {
    rounders = rounders * levels + kIntegerOffsetBits;
#pragma unroll
    for (int j = 0; j < kWords; ++j) {
      const int i = k * kWords + j;
      const float steps = __fadd_rn(__fmul_rn(x[i], inverse), places.dither(i, of_block));
      coded.words[j] = coded.words[j] * levels + bits_of(__fadd_rn(steps, rounder));
    }
  }
#pragma unroll
  for (std::uint32_t& word : coded.words) word -= rounders;
  coded.step = masked ? step | lean::kMasked : step;
  return coded;
}

__device__ __forceinline__ void decode_block(Coded coded, int bits, const Places& places,
                                             std::uint32_t of_block, float (&x)[kBlock]) {
  const std::uint32_t step = coded.step & ~lean::kMasked;
  if (step == 0 || step >= lean::kNotFinite) {
#pragma unroll
    for (float& value : x) value = float_of(step == 0 ? 0 : kPoisonBits);
    return;
  }
  const int width = step == coded.step ? bits : bits - 1;
  const float rounder = lean::kRounder + static_cast<float>(lean::centre(width));
#pragma unroll
  for (int i = 0; i < kBlock; ++i) {
    std::uint32_t& word = coded.words[i % kWords];
    const float code = float_of((word & ((1u << width) - 1)) | kIntegerOffsetBits);
    word >>= width;
    x[i] = __fsub_rn(__fsub_rn(code, rounder), places.dither(i, of_block));
  }
  hadamard(x);
#pragma unroll
  for (int i = 0; i < kBlock; ++i)
    x[i] = __fmul_rn(__fmul_rn(x[i], float_of(step << 16)), places.factors[i]);
  if (coded.step < lean::kHugeStep) return;  // and so not masked
#pragma unroll
  for (int i = 0; i < kBlock; ++i) {
    const bool is_zero = (coded.words[i % kWords] >> i / kWords & 1) != 0 && width != bits;
    x[i] = is_zero ? 0.0f : fminf(fmaxf(x[i], -FLT_MAX), FLT_MAX);
  }
}

__device__ inline void store_block(const Coded& coded, const lean::Layout& layout,
                                   std::size_t block, std::byte* body) {
  const auto& w = coded.words;
  std::byte* const at = body + block * layout.block_bytes();
  if (layout.bits == 4) {
    reinterpret_cast<uint4*>(at)[0] = make_uint4(w[0], w[1], w[2], w[3]);
    reinterpret_cast<uint4*>(at)[1] = make_uint4(w[4], w[5], w[6], w[7]);
  } else {
    std::uint32_t packed[6] = {};
#pragma unroll
    for (int j = 0; j < kWords; ++j) {
      packed[j / 2] |= (w[j] & 0xffffu) << (j % 2 * 16);
      packed[4 + j / 4] |= w[j] >> 16 << (j % 4 * 8);
    }
#pragma unroll
    for (int i = 0; i < 3; ++i)
      reinterpret_cast<uint2*>(at)[i] = make_uint2(packed[2 * i], packed[2 * i + 1]);
  }
  reinterpret_cast<std::uint16_t*>(body + layout.steps_at())[block] =
      static_cast<std::uint16_t>(coded.step);
}

__device__ inline Coded load_block(const std::byte* body, const lean::Layout& layout,
                                   std::size_t block) {
  if (block >= layout.blocks()) return {};
  const std::byte* const at = body + block * layout.block_bytes();
  const std::uint32_t step =
      reinterpret_cast<const std::uint16_t*>(body + layout.steps_at())[block];
  if (layout.bits == 4) {
    const uint4 a = reinterpret_cast<const uint4*>(at)[0],
                b = reinterpret_cast<const uint4*>(at)[1];
    return {{a.x, a.y, a.z, a.w, b.x, b.y, b.z, b.w}, step};
  }
  const auto* const pairs = reinterpret_cast<const uint2*>(at);
  const uint2 a = pairs[0], b = pairs[1], c = pairs[2];
  const std::uint32_t packed[6] = {a.x, a.y, b.x, b.y, c.x, c.y};
  Coded coded{{}, step};
#pragma unroll
  for (int j = 0; j < kWords; ++j) {
    coded.words[j] = (packed[j / 2] >> (j % 2 * 16) & 0xffffu) |
                     (packed[4 + j / 4] >> (j % 4 * 8) & 0xffu) << 16;
  }
  return coded;
}

/// The seed is aligned to 2 bytes only.
__device__ inline lean::Seed load_seed(const std::byte* body, const lean::Layout& layout) {
  const auto* const halves = reinterpret_cast<const std::uint16_t*>(body + layout.seed_at());
  return {halves[0] | std::uint32_t{halves[1]} << 16, halves[2] | std::uint32_t{halves[3]} << 16};
}

__device__ inline std::size_t own_block() {
  return blockIdx.x * std::size_t{kThreads} + threadIdx.x;
}

/// Of this warp; nothing is left of it beyond the end.
template <DType kType>
__device__ inline Tile<kType> own_tile(const void* array, std::size_t count) {
  const std::size_t start = min(own_block() / 32 * lean_tile::kElements, count);
  return {static_cast<typename Tile<kType>::Bits*>(const_cast<void*>(array)) + start,
          count - start};
}

struct Encoding {
  const void* input;
  std::byte* payload;
  PayloadHeader header;
  lean::Layout layout;
  lean::Seed seed;
  Places places;  // as parameters they cost neither registers nor loads
};

template <DType kType>
__global__ __launch_bounds__(kThreads) void encode_blocks(const Encoding job) {
  __shared__ Stage stages[kWarps];
  const std::size_t block = own_block();
  if (block == 0) write_header(job.payload, job.header);
  const auto tile = own_tile<kType>(job.input, job.layout.count);
  if (tile.left == 0) return;
  std::byte* const body = job.payload + compressors::kHeaderBytes;
  if (block < 4) {
    const std::uint32_t word = block < 2 ? job.seed.places : job.seed.blocks;
    reinterpret_cast<std::uint16_t*>(body + job.layout.seed_at())[block] =
        static_cast<std::uint16_t>(word >> (block % 2 * 16));
  }
  float x[kBlock];
  lean_tile::load(tile, stages[threadIdx.x / 32], x);
  if (block >= job.layout.blocks()) return;
  const Coded coded = encode_block(x, job.layout.count - block * kBlock, job.layout.bits,
                                   job.places, job.seed.of_block(block));
  store_block(coded, job.layout, block, body);
}

struct Decoding {
  DeviceCompressor::Sum sum;
  void* output;
  PayloadHeader header;
  lean::Layout layout;
  /// 1 / sum.divisor if that is exact, or 0.
  float factor;
  std::uint32_t* fault;
};

/// x = this lane's block of payload `index`. False if that has a wrong header.
__device__ __forceinline__ bool decode_payload(const Decoding& job, std::size_t index,
                                               Places& places, float (&x)[kBlock]) {
  const std::byte* const payload = job.sum.first + index * job.sum.stride;
  const std::byte* const body = payload + compressors::kHeaderBytes;
  const Coded coded = load_block(body, job.layout, own_block());
  const lean::Seed seed = load_seed(body, job.layout);
  const bool is_right = same_header(payload, job.header);
  __syncwarp();
  places.set(seed, threadIdx.x % 32, 1);
  places.set(seed, threadIdx.x % 32 + 32, 1);
  __syncwarp();
  decode_block(coded, job.layout.bits, places, seed.of_block(own_block()), x);
  return is_right;
}

/// Without kSums there is one payload and nothing to add it to, which takes far fewer registers.
template <DType kType, bool kSums>
__global__ __launch_bounds__(kThreads, kSums ? 3 : 5) void decode_blocks(const Decoding job) {
  __shared__ Stage stages[kWarps];
  __shared__ Places places[kWarps];
  const unsigned warp = threadIdx.x / 32;
  const auto tile = own_tile<kType>(job.output, job.layout.count);
  if (tile.left == 0) return;
  const bool had_fault = *job.fault != 0;
  bool is_right = true;
  float sum[kBlock];
  if constexpr (kSums) {
#pragma unroll
    for (float& value : sum) value = -0.0f;  // adding to it changes no bit
    if (job.sum.add) lean_tile::load(tile, stages[warp], sum);
    for (std::size_t index = 0; index < job.sum.payloads; ++index) {
      float x[kBlock];
      is_right &= decode_payload(job, index, places[warp], x);
#pragma unroll
      for (int i = 0; i < kBlock; ++i) sum[i] = __fadd_rn(sum[i], x[i]);
    }
    if (job.factor == 0) {
#pragma unroll
      for (float& value : sum) value = __fdiv_rn(value, job.sum.divisor);
    } else if (job.factor != 1) {
#pragma unroll
      for (float& value : sum) value = __fmul_rn(value, job.factor);
    }
  } else {
    is_right = decode_payload(job, 0, places[warp], sum);
  }
  // Every warp sees every header, and any body is valid: so no pass has to check first.
  if (!is_right && own_block() == 0) report_fault(job.fault, DecodeStatus::kHeader);
  if (__ballot_sync(kAllLanes, had_fault || !is_right) != 0) return;
  lean_tile::store(tile, stages[warp], sum);
}

/// Payloads of no elements are a header alone.
__global__ void check_headers(const Decoding job) {
  for (std::size_t index = 0; index < job.sum.payloads; ++index) {
    if (!same_header(job.sum.first + index * job.sum.stride, job.header))
      report_fault(job.fault, DecodeStatus::kHeader);
  }
}

/// choose(std::integral_constant<DType, dtype>)
template <class Choose>
auto for_dtype(DType dtype, const Choose& choose) {
  if (dtype == DType::Float32) return choose(std::integral_constant<DType, DType::Float32>());
  if (dtype == DType::Float16) return choose(std::integral_constant<DType, DType::Float16>());
  if (dtype == DType::BFloat16) return choose(std::integral_constant<DType, DType::BFloat16>());
  throw Error(Code::InvalidArgument, "lean takes fp32, fp16 and bf16, not " +
                                         std::string(to_string(dtype)) + "; convert it first");
}

using LeanEncoder = void (*)(Encoding);
using LeanDecoder = void (*)(Decoding);

class DeviceLean final : public DeviceCompressor {
 public:
  explicit DeviceLean(const MethodParameters& parameters)
      : DeviceCompressor(parameters.spec, 0, 0), bits_(parameters.bits) {}

  std::size_t payload_bytes(std::size_t count) const override {
    return compressors::kHeaderBytes + lean::Layout{count, bits_}.body_bytes();
  }
  bool is_fused() const override { return true; }

  using DeviceCompressor::compress;
  void compress(StreamView stream, const void* input, DType dtype, std::size_t count,
                const SliceContext& context, std::byte* payload) const override {
    check_count(count);
    const LeanEncoder kernel = for_dtype(
        dtype, [](auto type) -> LeanEncoder { return encode_blocks<decltype(type)::value>; });
    Encoding job{input, payload, header(count), {count, bits_}, lean::seed_of(context), {}};
    for (std::uint32_t place = 0; place < kBlock; ++place)
      job.places.set(job.seed, place, 1.0f / kBlock);
    kernel<<<blocks_for(job.layout.blocks(), kThreads), kThreads, 0, stream.get()>>>(job);
    check_launch("lean encode");
  }

  void decompress_to(StreamView stream, const Sum& sum, void* output, DType dtype,
                     std::size_t count, const DecodeStatus& status) const override {
    check_count(count);
    if (sum.payloads == 0 ||
        (sum.payloads > 1 && (sum.stride % 16 != 0 || sum.stride < payload_bytes(count)))) {
      throw Error(
          Code::InvalidArgument,
          "lean: give one payload, or several whose stride is a multiple of 16 and at least " +
              std::to_string(payload_bytes(count)));
    }
    launch_decoder(stream, sum, output, dtype, count, status.device());
  }

 private:
  PayloadHeader header(std::size_t count) const {
    return make_header(compressors::wire_id::kLean, static_cast<std::uint8_t>(bits_), count,
                       payload_bytes(count));
  }

  void launch_decoder(StreamView stream, const Sum& sum, void* output, DType dtype,
                      std::size_t count, std::uint32_t* fault) const {
    const bool sums = sum.payloads > 1 || sum.add || sum.divisor != 1;
    const LeanDecoder kernel = for_dtype(dtype, [&](auto type) -> LeanDecoder {
      if (count == 0) return check_headers;
      if (sums) return decode_blocks<decltype(type)::value, true>;
      return decode_blocks<decltype(type)::value, false>;
    });
    int exponent = 0;
    const bool is_exact = std::frexp(sum.divisor, &exponent) == 0.5f && exponent > -126;
    const Decoding job{sum,  output, header(count), {count, bits_}, is_exact ? 1 / sum.divisor : 0,
                       fault};
    kernel<<<blocks_for(job.layout.blocks(), kThreads), kThreads, 0, stream.get()>>>(job);
    check_launch("lean decode");
  }

  void encode(StreamView stream, const Input& input, const SliceContext& context,
              std::byte* payload, std::byte*) const override {
    compress(stream, input.gradient, DType::Float32, input.count, context, payload);
  }
  void decode(StreamView stream, const Output& output, const SliceContext&,
              std::byte*) const override {
    launch_decoder(stream, {.first = output.payload, .add = output.add}, output.values,
                   DType::Float32, output.count, output.fault);
  }

  int bits_;
};

}  // namespace

std::unique_ptr<DeviceCompressor> make_device_lean(const MethodParameters& parameters) {
  return std::make_unique<DeviceLean>(parameters);
}

const void* lean_kernel() {
  return reinterpret_cast<const void*>(check_headers);
}

}  // namespace tersum::gpu
