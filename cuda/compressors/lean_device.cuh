// DeviceCompressor of lean (compressors/methods/quantisers/lean.cpp). One kernel encodes or decodes
// a table of payloads, and reads or writes fp32, fp16 or bf16 itself. If the table has matrices,
// another kernel measures their columns before they are encoded. No warp waits for another.
//
// lean.cu and lean_narrow.cu instantiate these kernels for their codecs.
#pragma once

#include <algorithm>
#include <cmath>
#include <string>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressors/lean_columns.cuh"
#include "cuda/compressors/methods.hpp"

namespace tersum::gpu {
namespace {

namespace lean = compressors::lean;
using compressors::kHeaderBytes;
using lean_kernels::Chunk;
using lean_kernels::kChunk;
using lean_kernels::Position;
using lean_kernels::Scales;
using lean_kernels::Shape;

constexpr unsigned kWarps = 4, kThreads = 32 * kWarps;

/// The parts of one launch. It is a kernel parameter, and those have at most 4 KiB.
template <class Part>
struct Table {
  static constexpr unsigned kCapacity = 56;

  Part parts[kCapacity];
  unsigned ends[kCapacity];  ///< the thread block after the last one of each part
  unsigned size = 0;
  /// A warp repeats its work so often, which spreads the cost of the lookup over more elements.
  unsigned rounds = 1;

  /// Gives each part blocks_of(part) thread blocks, and returns their total.
  template <class BlocksOf>
  unsigned assign(const BlocksOf& blocks_of) {
    unsigned total = 0;
    for (unsigned i = 0; i < size; ++i) ends[i] = total += blocks_of(parts[i]);
    return total;
  }

  /// The same for a kernel whose warps take `warp_blocks` blocks of elements in each round. Small
  /// launches have one round, so that they fill the GPU.
  unsigned assign_rounds(unsigned warp_blocks) {
    constexpr std::size_t kWarpsToFill = 1 << 14, kMaxRounds = 8;
    std::size_t blocks = 0;
    for (unsigned i = 0; i < size; ++i) blocks += parts[i].shape.layout.blocks();
    rounds = static_cast<unsigned>(
        std::clamp<std::size_t>(blocks / warp_blocks / kWarpsToFill, 1, kMaxRounds));
    return assign([&](const Part& part) {
      return blocks_for(part.shape.layout.blocks(), warp_blocks * kWarps * rounds);
    });
  }

  /// Returns the part of this thread block, and sets `warp` to this warp's index in that part.
  __device__ const Part& find(unsigned& warp) const {
    unsigned low = 0;
    for (unsigned high = size - 1; low < high;) {
      const unsigned middle = (low + high) / 2;
      if (blockIdx.x < ends[middle])
        high = middle;
      else
        low = middle + 1;
    }
    warp = (blockIdx.x - (low == 0 ? 0 : ends[low - 1])) * kWarps + threadIdx.x / 32;
    return parts[low];
  }
};

/// Calls launch(table) for as few tables as hold the results of convert() for all `given`.
template <class Part, class Given, class Convert, class Launch>
void for_each_table(std::span<const Given> given, const Convert& convert, const Launch& launch) {
  Table<Part> table;
  for (const Given& next : given) {
    table.parts[table.size++] = convert(next);
    if (table.size < table.kCapacity && &next != &given.back()) continue;
    launch(table);
    table.size = 0;
  }
}

constexpr PayloadHeader header_of(const lean::Layout& layout) {
  return {compressors::wire_id::kLean, lean::wire_version(layout.bits), layout.flags(),
          static_cast<std::uint32_t>(layout.body_bytes()), layout.count};
}

// ---- encoding ----

struct EncodedPart {
  const void* input;
  std::byte* payload;
  Shape shape;
  lean::Seed seed;
};

__global__ __launch_bounds__(kThreads) void measure_columns(
    const __grid_constant__ Table<EncodedPart> table, DType dtype) {
  unsigned warp = 0;
  const EncodedPart& part = table.find(warp);
  lean_kernels::measure_group(part.input, dtype, part.shape, warp, part.payload + kHeaderBytes);
}

template <class Codec>
__global__ __launch_bounds__(kThreads, Codec::kEncodersPerSm) void encode_blocks(
    const __grid_constant__ Table<EncodedPart> table, DType dtype) {
  __shared__ typename Codec::Shared shared[kWarps];
  unsigned warp = 0;
  const EncodedPart& part = table.find(warp);
  const lean::Layout& layout = part.shape.layout;
  std::byte* const body = part.payload + kHeaderBytes;
  if (warp == 0 && threadIdx.x == 0) write_header(part.payload, header_of(layout));
  if (warp == 0 && threadIdx.x < 4 && layout.count > 0) {  // The seed is aligned to 2 bytes only.
    const std::uint32_t word = threadIdx.x < 2 ? part.seed.places : part.seed.blocks;
    reinterpret_cast<std::uint16_t*>(body + layout.seed_at())[threadIdx.x] =
        static_cast<std::uint16_t>(word >> (threadIdx.x % 2 * 16));
  }
#pragma unroll 1
  for (unsigned round = 0; round < table.rounds; ++round) {
    const std::uint32_t first = (warp * table.rounds + round) * Codec::kBlocks;
    if (first >= layout.blocks()) return;
    lean_kernels::Loaded loaded[Codec::kChunks];
    Scales scales[Codec::kChunks];
#pragma unroll
    for (int c = 0; c < Codec::kChunks; ++c) {
      const auto at = Position::of(part.shape, first + Codec::block_of(c), Codec::place_of(c));
      loaded[c] = lean_kernels::load(part.input, dtype, part.shape, at);
      scales[c] = Scales::of(body, layout, at);
    }
    Chunk x[Codec::kChunks];
#pragma unroll
    for (int c = 0; c < Codec::kChunks; ++c) {
      loaded[c].to_floats(dtype, x[c]);
      if (layout.columns != 0) scales[c].inverted().apply(x[c]);
    }
    Codec::encode(x, layout, part.seed, first, shared[threadIdx.x / 32], body);
  }
}

// ---- decoding ----

struct DecodedPart {
  const std::byte* payload;
  void* output;
  const void* addend;
  Shape shape;
};

/// Divides, with a multiplication where that gives the same result.
struct Divisor {
  float value, exact_inverse;

  static Divisor of(float value) {
    int exponent = 0;
    const bool is_exact = std::frexp(value, &exponent) == 0.5f && exponent > -126;
    return {value, is_exact ? 1 / value : 0};
  }
  __device__ __forceinline__ void apply(Chunk& x) const {
    if (exact_inverse == 0) {
#pragma unroll
      for (float& element : x) element = __fdiv_rn(element, value);
    } else if (exact_inverse != 1) {
#pragma unroll
      for (float& element : x) element *= exact_inverse;
    }
  }
};

struct Decoding {
  unsigned payloads;
  std::size_t stride;
  DType dtype, addend_dtype;
  Divisor divisor, addend_divisor;
  float limit;
  std::uint32_t* fault;
};

__device__ inline lean::Seed load_seed(const std::byte* body, const lean::Layout& layout) {
  const auto* const halves = reinterpret_cast<const std::uint16_t*>(body + layout.seed_at());
  return {halves[0] | std::uint32_t{halves[1]} << 16, halves[2] | std::uint32_t{halves[3]} << 16};
}

/// Returns whether the part may be written. Any body is valid, so only the headers are checked.
__device__ inline bool check_headers(const DecodedPart& part, const Decoding& job) {
  const PayloadHeader header = header_of(part.shape.layout);
  const bool had_fault = *job.fault != 0;
  bool is_right = true;
  for (unsigned index = threadIdx.x % 32; index < job.payloads; index += 32)
    is_right &= same_header(part.payload + index * job.stride, header);
  if (!is_right) report_fault(job.fault, DecodeStatus::kHeader);
  return __all_sync(kAllLanes, is_right && !had_fault) != 0;
}

__device__ __forceinline__ void saturate(Chunk& x, float limit) {
  float largest = 0;
#pragma unroll
  for (const float element : x) largest = fmaxf(largest, fabsf(element));
  if (largest <= limit) return;
#pragma unroll
  for (float& element : x) element = lean::saturated(element, limit);
}

/// Without kSums there is one payload and nothing to add it to, which takes fewer instructions.
template <class Codec, bool kSums>
__global__ __launch_bounds__(kThreads, Codec::kDecodersPerSm) void decode_blocks(
    const __grid_constant__ Table<DecodedPart> table, const Decoding job) {
  __shared__ typename Codec::Shared shared[kWarps];
  unsigned warp = 0;
  const DecodedPart& part = table.find(warp);
  const lean::Layout& layout = part.shape.layout;
  if (!check_headers(part, job)) return;
#pragma unroll 1
  for (unsigned round = 0; round < table.rounds; ++round) {
    const std::uint32_t first = (warp * table.rounds + round) * Codec::kBlocks;
    if (first >= layout.blocks()) return;
    Position at[Codec::kChunks];
    Chunk sum[Codec::kChunks];
#pragma unroll
    for (int c = 0; c < Codec::kChunks; ++c) {
      at[c] = Position::of(part.shape, first + Codec::block_of(c), Codec::place_of(c));
#pragma unroll
      for (float& element : sum[c]) element = -0.0f;  // Adding to it changes no bit.
      if (!kSums || part.addend == nullptr) continue;
      lean_kernels::load(part.addend, job.addend_dtype, part.shape, at[c])
          .to_floats(job.addend_dtype, sum[c]);
      job.addend_divisor.apply(sum[c]);
    }
#pragma unroll 1
    for (unsigned index = 0; index < (kSums ? job.payloads : 1); ++index) {
      const std::byte* const body = part.payload + index * job.stride + kHeaderBytes;
      Scales scales[Codec::kChunks];
#pragma unroll
      for (int c = 0; c < Codec::kChunks; ++c) scales[c] = Scales::of(body, layout, at[c]);
      Chunk x[Codec::kChunks];
      Codec::decode(body, layout, load_seed(body, layout), first, shared[threadIdx.x / 32], x);
#pragma unroll
      for (int c = 0; c < Codec::kChunks; ++c) {
        if (layout.columns != 0) scales[c].apply(x[c]);
#pragma unroll
        for (int i = 0; i < kChunk; ++i) sum[c][i] = kSums ? sum[c][i] + x[c][i] : x[c][i];
      }
    }
#pragma unroll
    for (int c = 0; c < Codec::kChunks; ++c) {
      if (kSums) job.divisor.apply(sum[c]);
      saturate(sum[c], job.limit);
      lean_kernels::store(sum[c], part.output, job.dtype, part.shape, at[c]);
    }
  }
}

// ---- the host's side ----

void check_dtype(DType dtype) {
  if (dtype == DType::Float32 || dtype == DType::Float16 || dtype == DType::BFloat16) return;
  throw Error(Code::InvalidArgument, "lean takes fp32, fp16 and bf16, not " +
                                         std::string(to_string(dtype)) + "; convert it first");
}

template <class Codec>
class DeviceLean final : public DeviceCompressor {
 public:
  explicit DeviceLean(const MethodParameters& parameters)
      : DeviceCompressor(parameters.spec, 0, 0), bits_(parameters.bits) {}

  std::size_t payload_bytes(std::size_t count) const override {
    return kHeaderBytes + lean::Layout{count, bits_}.body_bytes();
  }
  std::size_t column_bytes(std::size_t count, std::uint32_t columns) const override {
    return lean::Layout(count, bits_, columns).scale_bytes();
  }
  bool is_fused() const override { return true; }

  void compress_parts(StreamView stream, std::span<const FusedInput> parts,
                      DType dtype) const override {
    check_dtype(dtype);
    const auto convert = [&](const FusedInput& part) -> EncodedPart {
      return {part.input, part.payload, shape_of(part.count, part.context.columns, part.row_gap),
              lean::seed_of(part.context)};
    };
    for_each_table<EncodedPart>(parts, convert, [&](Table<EncodedPart>& table) {
      const unsigned measurers = table.assign([](const EncodedPart& part) {
        const lean::Layout& layout = part.shape.layout;
        const std::size_t groups = layout.tile_count * lean::bases_for(layout.columns);
        return groups == 0 ? 0 : blocks_for(groups, kWarps);
      });
      if (measurers > 0) measure_columns<<<measurers, kThreads, 0, stream.get()>>>(table, dtype);
      const unsigned encoders = table.assign_rounds(Codec::kBlocks);
      encode_blocks<Codec><<<encoders, kThreads, 0, stream.get()>>>(table, dtype);
      check_launch("lean encode");
    });
  }

  void decompress_parts(StreamView stream, std::span<const FusedOutput> parts, const Sum& sum,
                        const DecodeStatus& status) const override {
    launch_decoders(stream, parts, sum, status.device());
  }

 private:
  Shape shape_of(std::size_t count, std::uint32_t columns, std::uint32_t row_gap) const {
    check_count(count, columns);
    return {{count, bits_, columns}, row_gap};
  }

  void launch_decoders(StreamView stream, std::span<const FusedOutput> parts, const Sum& sum,
                       std::uint32_t* fault) const {
    check_dtype(sum.dtype);
    check_dtype(sum.addend_dtype);
    bool sums = sum.payloads > 1 || sum.divisor != 1;
    const auto convert = [&](const FusedOutput& part) -> DecodedPart {
      const std::size_t bytes = payload_room(part.count, part.columns);
      if (sum.payloads == 0 || (sum.payloads > 1 && (sum.stride % 16 != 0 || sum.stride < bytes))) {
        throw Error(
            Code::InvalidArgument,
            "lean: give one payload, or several whose stride is a multiple of 16 and at least " +
                std::to_string(bytes));
      }
      sums = sums || part.addend != nullptr;
      return {part.payload, part.output, part.addend,
              shape_of(part.count, part.columns, part.row_gap)};
    };
    const Decoding job{static_cast<unsigned>(sum.payloads),
                       sum.stride,
                       sum.dtype,
                       sum.addend_dtype,
                       Divisor::of(sum.divisor),
                       Divisor::of(sum.addend_divisor),
                       sum.limit,
                       fault};
    for_each_table<DecodedPart>(parts, convert, [&](Table<DecodedPart>& table) {
      using LeanDecoder = void (*)(Table<DecodedPart>, Decoding);
      const LeanDecoder kernel = sums ? decode_blocks<Codec, true> : decode_blocks<Codec, false>;
      const unsigned decoders = table.assign_rounds(Codec::kBlocks);
      kernel<<<decoders, kThreads, 0, stream.get()>>>(table, job);
      check_launch("lean decode");
    });
  }

  void encode(StreamView stream, const Input& input, const SliceContext& context,
              std::byte* payload, std::byte*) const override {
    const FusedInput part{input.gradient, input.count, context, payload};
    compress_parts(stream, {&part, 1}, DType::Float32);
  }
  void decode(StreamView stream, const Output& output, const SliceContext& context,
              std::byte*) const override {
    const FusedOutput part{output.payload, output.values, output.add ? output.values : nullptr,
                           output.count, context.columns};
    launch_decoders(stream, {&part, 1}, {}, output.fault);
  }

  int bits_;
};

}  // namespace
}  // namespace tersum::gpu
