#include "cuda/compressed/composed.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <utility>

#include "compressors/wire/lean_format.hpp"
#include "compressors/wire/payload.hpp"
#include "cuda/compressed/plan.hpp"
#include "cuda/compressors/elementwise.hpp"
#include "cuda/compressors/methods.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu {
namespace {

constexpr std::size_t to_place(std::size_t bytes) {
  return (bytes + 255) / 256 * 256;
}

/// A workspace, cut: payloads at equal distances, one per rank, and what device compressors need.
struct Room {
  std::size_t stride = 0;        ///< of payloads
  std::byte* outbox = nullptr;   ///< Form::Composed: encoded shares, by owner
  std::byte* inbox = nullptr;    ///< everybody's payload
  std::byte* results = nullptr;  ///< Form::Composed: encoded sums, by owner
  std::span<std::byte> coder;
  std::size_t bytes = 0;
};

/// Sparse methods: true if everybody's payloads would be more bytes than the elements.
bool sums_travel(const CompressedMethod& method, std::size_t count, int ranks) {
  return method.form() == CompressedMethod::Form::Sparse &&
         !compressors::merges_payloads(
             method.coder().payload_bytes(count) - compressors::kHeaderBytes, count,
             static_cast<std::size_t>(ranks));
}

/// Form::Composed, unless the ranks swap their payloads as those of sparse methods.
bool has_owners(const CompressedMethod& method, int ranks) {
  return method.form() == CompressedMethod::Form::Composed &&
         !compressors::lean::swaps_payloads(method.compressor().traits(), ranks);
}

std::size_t tile_of(const CompressedMethod& method, std::uint32_t columns) {
  return method.compressor().traits().tile_rows * columns;
}

Room cut_room(const CompressedMethod& method, std::size_t count, std::uint32_t columns, int ranks,
              std::byte* memory) {
  Room room;
  std::size_t longest = count;
  if (has_owners(method, ranks)) {
    std::uint64_t begin[kMaxPeers + 1];
    share_out(count, share_unit(method), ranks, begin, tile_of(method, columns));
    longest = 0;
    for (int r = 0; r < ranks; ++r) longest = std::max(longest, begin[r + 1] - begin[r]);
  }
  const auto take = [&](std::size_t bytes) {
    std::byte* part = memory == nullptr ? nullptr : memory + room.bytes;
    room.bytes += to_place(bytes);
    return part;
  };
  room.stride = to_place(std::max(method.coder().payload_room(longest, columns),
                                  method.reducer().payload_room(longest, columns)));
  const std::size_t box = room.stride * static_cast<std::size_t>(ranks);
  if (has_owners(method, ranks)) {
    room.outbox = take(box);
    room.results = take(box);
  }
  if (method.form() == CompressedMethod::Form::Linear)
    room.inbox = take(2 * room.stride);
  else
    room.inbox = take(sums_travel(method, count, ranks) ? room.stride : box);
  const std::size_t coder =
      std::max(method.coder().workspace_bytes(longest), method.reducer().workspace_bytes(longest));
  room.coder = {take(coder), coder};
  return room;
}

/// One all-reduce on its way.
struct Steps {
  PeerCommunicator& peers;
  const CompressedMethod& method;
  const CompressedSlice& slice;
  ReduceOp op;
  StreamView stream;
  Room room;

  int ranks() const { return peers.size(); }
  std::size_t own() const { return static_cast<std::size_t>(peers.rank()); }

  SliceContext context(std::uint64_t first, std::uint32_t encoder) const {
    SliceContext context = slice.context;
    context.offset += first;
    context.rank = encoder;
    return context;
  }
  SliceContext context() const { return context(0, slice.context.rank); }

  std::span<std::byte> payload(const DeviceCompressor& coder, std::byte* box, std::size_t index,
                               std::size_t count) const {
    return {box + index * room.stride, coder.payload_room(count, slice.context.columns)};
  }

  void finish_sum(float* values, std::size_t count) const {
    if (op == ReduceOp::Average) {
      divide(stream, values, count, static_cast<float>(ranks()));
    }
  }

  void gather(std::byte* box) const {
    peers.all_gather(box + own() * room.stride, box, room.stride, DType::UInt8, stream);
  }

  // Everybody's payload to everybody; sums begin at zero, as on the host.
  void merge() const {
    const DeviceCompressor& coder = method.coder();
    const auto mine = payload(coder, room.inbox, own(), slice.count);
    coder.compress(stream, slice.input, slice.count, context(), slice.state, mine.data(),
                   room.coder);
    gather(room.inbox);
    check(cudaMemsetAsync(slice.output, 0, slice.count * sizeof(float), stream.get()),
          "cudaMemsetAsync");
    for (std::size_t r = 0; r < static_cast<std::size_t>(ranks()); ++r) {
      coder.decompress(stream, payload(coder, room.inbox, r, slice.count), context(), slice.output,
                       slice.count, room.coder, *slice.decoded, true);
    }
    finish_sum(slice.output, slice.count);
  }

  // What is left of the gradient is summed as it is: the same bits.
  void sum_elements() const {
    const DeviceCompressor& coder = method.coder();
    const auto mine = payload(coder, room.inbox, 0, slice.count);
    coder.compress(stream, slice.input, slice.count, context(), slice.state, mine.data(),
                   room.coder);
    check(cudaMemsetAsync(slice.output, 0, slice.count * sizeof(float), stream.get()),
          "cudaMemsetAsync");
    coder.decompress(stream, mine, context(), slice.output, slice.count, room.coder, *slice.decoded,
                     true);
    peers.all_reduce(slice.output, slice.output, slice.count, DType::Float32, op, stream);
  }

  // The sum of the bodies is the body of the sum; headers stay at home.
  void sum_bodies() const {
    const DeviceCompressor& coder = method.coder();
    const auto mine = payload(coder, room.inbox, 0, slice.count);
    const auto sums = payload(coder, room.inbox, 1, slice.count);
    coder.compress(stream, slice.input, slice.count, context(), slice.state, mine.data(),
                   room.coder);
    constexpr std::size_t kHeader = compressors::kHeaderBytes;
    check(
        cudaMemcpyAsync(sums.data(), mine.data(), kHeader, cudaMemcpyDeviceToDevice, stream.get()),
        "cudaMemcpyAsync");
    const DType dtype = method.compressor().traits().payload_dtype;
    peers.all_reduce(mine.data() + kHeader, sums.data() + kHeader,
                     (mine.size() - kHeader) / element_bytes(dtype), dtype, op, stream);
    coder.decompress(stream, sums, context(), slice.output, slice.count, room.coder,
                     *slice.decoded);
  }

  // Shares to their owners, who add and encode again.
  void recompress() const {
    const DeviceCompressor& coder = method.coder();
    const DeviceCompressor& reducer = method.reducer();
    std::uint64_t begin[kMaxPeers + 1];
    share_out(slice.count, share_unit(method), ranks(), begin,
              tile_of(method, slice.context.columns));
    const auto count_of = [&](std::size_t r) { return begin[r + 1] - begin[r]; };
    const auto all = static_cast<std::size_t>(ranks());
    for (std::size_t r = 0; r < all; ++r) {
      if (count_of(r) == 0) continue;
      coder.compress(stream, slice.input + begin[r], count_of(r),
                     context(begin[r], slice.context.rank), slice.state,
                     payload(coder, room.outbox, r, count_of(r)).data(), room.coder);
    }
    peers.all_to_all(room.outbox, room.inbox, room.stride, DType::UInt8, stream);
    float* const sums = slice.output + begin[own()];
    const std::size_t count = count_of(own());
    for (std::size_t r = 0; r < all && count > 0; ++r) {
      coder.decompress(stream, payload(coder, room.inbox, r, count),
                       context(begin[own()], slice.context.rank), sums, count, room.coder,
                       *slice.decoded, r > 0);
    }
    finish_sum(sums, count);
    if (count > 0) {
      reducer.compress(stream, sums, count, context(begin[own()], kReducerRank),
                       slice.reducer_state, payload(reducer, room.results, own(), count).data(),
                       room.coder);
    }
    gather(room.results);
    for (std::size_t r = 0; r < all; ++r) {
      if (count_of(r) == 0) continue;
      reducer.decompress(stream, payload(reducer, room.results, r, count_of(r)),
                         context(begin[r], kReducerRank), slice.output + begin[r], count_of(r),
                         room.coder, *slice.decoded);
    }
  }
};

}  // namespace

std::size_t CompressedMethod::workspace_bytes(std::size_t count, int ranks,
                                              std::uint32_t columns) const {
  return form_ == Form::Fused ? 0 : cut_room(*this, count, columns, ranks, nullptr).bytes;
}

void run_composed(PeerCommunicator& peers, const CompressedMethod& method,
                  const CompressedSlice& slice, ReduceOp op, StreamView stream) {
  const Room room =
      cut_room(method, slice.count, slice.context.columns, peers.size(), slice.workspace.data());
  const Steps steps{peers, method, slice, op, stream, room};
  switch (method.form()) {
    case CompressedMethod::Form::Sparse:
      sums_travel(method, slice.count, peers.size()) ? steps.sum_elements() : steps.merge();
      break;
    case CompressedMethod::Form::Linear:
      steps.sum_bodies();
      break;
    default:
      has_owners(method, peers.size()) ? steps.recompress() : steps.merge();
  }
}

}  // namespace tersum::gpu
