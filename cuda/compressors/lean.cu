// DeviceCompressor of lean (compressors/methods/quantisers/lean.cpp). Each call is one kernel, which
// reads or writes fp32, fp16 or bf16 itself. To encode a matrix, another one measures its columns
// first. No warp waits for another.
#include <cmath>
#include <string>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressors/lean_columns.cuh"
#include "cuda/compressors/lean_dithered.cuh"
#include "cuda/compressors/lean_narrow.cuh"
#include "cuda/compressors/lean_tile.cuh"
#include "cuda/compressors/methods.hpp"
#include "cuda/core/kernels.hpp"

namespace tersum::gpu {
namespace {

namespace lean = compressors::lean;
using lean_tile::kBlock;
using lean_tile::Stage;
using lean_tile::Tile;

constexpr int kWarps = 4, kThreads = 32 * kWarps;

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

template <DType kType>
__global__ __launch_bounds__(kThreads) void measure_columns(const void* input,
                                                            const lean::Layout layout,
                                                            std::byte* body) {
  lean_tile::measure_group<kType>(input, layout, blockIdx.x * kWarps + threadIdx.x / 32, body);
}

template <class Codec>
struct Encoding {
  const void* input;
  std::byte* payload;
  PayloadHeader header;
  lean::Layout layout;
  lean::Seed seed;
  typename Codec::Places places;  // as parameters they cost neither registers nor loads
};

template <class Codec, DType kType>
__global__ __launch_bounds__(kThreads) void encode_blocks(const Encoding<Codec> job) {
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
  if (job.layout.columns != 0)
    lean_tile::scale_columns<true>(body, job.layout, block, stages[threadIdx.x / 32], x);
  const auto coded = Codec::encode_block(x, job.layout.count - block * kBlock, job.layout.bits,
                                         job.places, job.seed, block);
  Codec::store_block(coded, job.layout, block, body);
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

/// Calls use(x) with this lane's block of payload `index`. All lanes of the warp call it.
template <class Codec, class Use>
__device__ __forceinline__ void decode_payload(const Decoding& job, std::size_t index,
                                               typename Codec::Places& places, Stage& stage,
                                               bool& is_right, const Use& use) {
  const std::byte* const payload = job.sum.first + index * job.sum.stride;
  const std::byte* const body = payload + compressors::kHeaderBytes;
  const auto coded = Codec::load_block(body, job.layout, own_block());
  const lean::Seed seed = load_seed(body, job.layout);
  is_right &= same_header(payload, job.header);
  __syncwarp();
  places.set(seed, threadIdx.x % 32, false);
  places.set(seed, threadIdx.x % 32 + 32, false);
  __syncwarp();
  // If the two ways met before the block is used, nvcc would spill it from the registers.
  float x[kBlock];
  const auto scale_and_use = [&] {
    if (job.layout.columns != 0)
      lean_tile::scale_columns<false>(body, job.layout, own_block(), stage, x);
    use(x);
  };
  if (__ballot_sync(kAllLanes, !Codec::is_ordinary(coded)) == 0) {
    Codec::template decode_block<true>(coded, job.layout.bits, places, seed, own_block(), x);
    scale_and_use();
  } else {
    Codec::template decode_block<false>(coded, job.layout.bits, places, seed, own_block(), x);
    scale_and_use();
  }
}

/// Without kSums there is one payload and nothing to add it to, which takes far fewer registers.
template <class Codec, DType kType, bool kSums>
__global__ __launch_bounds__(kThreads,
                             kSums ? 3
                                   : Codec::kDecodersPerSm) void decode_blocks(const Decoding job) {
  __shared__ Stage stages[kWarps];
  __shared__ typename Codec::Places places[kWarps];
  const unsigned warp = threadIdx.x / 32;
  const auto tile = own_tile<kType>(job.output, job.layout.count);
  if (tile.left == 0) return;
  const bool had_fault = *job.fault != 0;
  bool is_right = true;
  const auto store = [&](const float (&x)[kBlock]) {
    // Every warp sees every header, and any body is valid: so no pass has to check first.
    if (!is_right && own_block() == 0) report_fault(job.fault, DecodeStatus::kHeader);
    if (__ballot_sync(kAllLanes, had_fault || !is_right) == 0)
      lean_tile::store(tile, stages[warp], x);
  };
  if constexpr (kSums) {
    float sum[kBlock];
#pragma unroll
    for (float& value : sum) value = -0.0f;  // adding to it changes no bit
    if (job.sum.add) lean_tile::load(tile, stages[warp], sum);
    for (std::size_t index = 0; index < job.sum.payloads; ++index) {
      const auto add = [&](const float (&x)[kBlock]) {
#pragma unroll
        for (int i = 0; i < kBlock; ++i) sum[i] = __fadd_rn(sum[i], x[i]);
      };
      decode_payload<Codec>(job, index, places[warp], stages[warp], is_right, add);
    }
    if (job.factor == 0) {
#pragma unroll
      for (float& value : sum) value = __fdiv_rn(value, job.sum.divisor);
    } else if (job.factor != 1) {
#pragma unroll
      for (float& value : sum) value = __fmul_rn(value, job.factor);
    }
    store(sum);
  } else {
    decode_payload<Codec>(job, 0, places[warp], stages[warp], is_right, store);
  }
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

using LeanDecoder = void (*)(Decoding);

template <class Codec>
class DeviceLean final : public DeviceCompressor {
 public:
  explicit DeviceLean(const MethodParameters& parameters)
      : DeviceCompressor(parameters.spec, 0, 0), bits_(parameters.bits) {}

  std::size_t payload_bytes(std::size_t count) const override {
    return compressors::kHeaderBytes + lean::Layout{count, bits_}.body_bytes();
  }
  std::size_t column_bytes(std::size_t count, std::uint32_t columns) const override {
    return lean::Layout(count, bits_, columns).scale_bytes();
  }
  bool is_fused() const override { return true; }

  using DeviceCompressor::compress;
  void compress(StreamView stream, const void* input, DType dtype, std::size_t count,
                const SliceContext& context, std::byte* payload) const override {
    check_count(count, context.columns);
    const lean::Layout layout(count, bits_, context.columns);
    if (layout.tile_count > 0) {
      using LeanMeasurer = void (*)(const void*, lean::Layout, std::byte*);
      const LeanMeasurer measurer = for_dtype(
          dtype, [](auto type) -> LeanMeasurer { return measure_columns<decltype(type)::value>; });
      const std::size_t warps = layout.tile_count * lean::bases_for(layout.columns);
      measurer<<<blocks_for(warps, kWarps), kThreads, 0, stream.get()>>>(
          input, layout, payload + compressors::kHeaderBytes);
    }
    using LeanEncoder = void (*)(Encoding<Codec>);
    const LeanEncoder kernel = for_dtype(dtype, [](auto type) -> LeanEncoder {
      return encode_blocks<Codec, decltype(type)::value>;
    });
    Encoding<Codec> job{input, payload, header(layout), layout, lean::seed_of(context), {}};
    for (std::uint32_t place = 0; place < kBlock; ++place) job.places.set(job.seed, place, true);
    kernel<<<blocks_for(job.layout.blocks(), kThreads), kThreads, 0, stream.get()>>>(job);
    check_launch("lean encode");
  }

  void decompress_to(StreamView stream, const Sum& sum, void* output, DType dtype,
                     std::size_t count, const DecodeStatus& status) const override {
    check_count(count, sum.columns);
    const std::size_t bytes = payload_room(count, sum.columns);
    if (sum.payloads == 0 || (sum.payloads > 1 && (sum.stride % 16 != 0 || sum.stride < bytes))) {
      throw Error(
          Code::InvalidArgument,
          "lean: give one payload, or several whose stride is a multiple of 16 and at least " +
              std::to_string(bytes));
    }
    launch_decoder(stream, sum, output, dtype, count, status.device());
  }

 private:
  PayloadHeader header(const lean::Layout& layout) const {
    PayloadHeader made = make_header(compressors::wire_id::kLean, layout.flags(), layout.count,
                                     compressors::kHeaderBytes + layout.body_bytes());
    made.wire_version = lean::wire_version(bits_);
    return made;
  }

  void launch_decoder(StreamView stream, const Sum& sum, void* output, DType dtype,
                      std::size_t count, std::uint32_t* fault) const {
    const bool sums = sum.payloads > 1 || sum.add || sum.divisor != 1;
    const LeanDecoder kernel = for_dtype(dtype, [&](auto type) -> LeanDecoder {
      if (count == 0) return check_headers;
      if (sums) return decode_blocks<Codec, decltype(type)::value, true>;
      return decode_blocks<Codec, decltype(type)::value, false>;
    });
    int exponent = 0;
    const bool is_exact = std::frexp(sum.divisor, &exponent) == 0.5f && exponent > -126;
    const lean::Layout layout(count, bits_, sum.columns);
    const Decoding job{sum, output, header(layout), layout, is_exact ? 1 / sum.divisor : 0, fault};
    kernel<<<blocks_for(job.layout.blocks(), kThreads), kThreads, 0, stream.get()>>>(job);
    check_launch("lean decode");
  }

  void encode(StreamView stream, const Input& input, const SliceContext& context,
              std::byte* payload, std::byte*) const override {
    compress(stream, input.gradient, DType::Float32, input.count, context, payload);
  }
  void decode(StreamView stream, const Output& output, const SliceContext& context,
              std::byte*) const override {
    launch_decoder(stream, {.first = output.payload, .add = output.add, .columns = context.columns},
                   output.values, DType::Float32, output.count, output.fault);
  }

  int bits_;
};

}  // namespace

std::unique_ptr<DeviceCompressor> make_device_lean(const MethodParameters& parameters) {
  if (lean::is_narrow(parameters.bits))
    return std::make_unique<DeviceLean<lean_tile::NarrowCodec>>(parameters);
  if (parameters.bits == lean::kWideBits)
    return std::make_unique<DeviceLean<lean_tile::DitheredCodec<true>>>(parameters);
  return std::make_unique<DeviceLean<lean_tile::DitheredCodec<false>>>(parameters);
}

const void* lean_kernel() {
  return reinterpret_cast<const void*>(check_headers);
}

}  // namespace tersum::gpu
