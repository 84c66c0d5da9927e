// One slice on its way through compression and exchange, and the kinds of exchange.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"
#include "tersum/compressor.hpp"
#include "tersum/types.hpp"

namespace tersum::runtime {

/// A run of elements of one gradient in a slice.
struct SlicePart {
  std::size_t gradient = 0;  ///< index in the exchange
  std::size_t offset = 0;    ///< first element inside the gradient
  std::size_t count = 0;
  const std::byte* data = nullptr;   ///< the user's first element of the part; only read
  std::byte* result = nullptr;       ///< where the combined elements go; may be `data`
  CompressorState* state = nullptr;  ///< of the gradient, or null
  CompressorState* reducer_state =
      nullptr;                         ///< of the gradient at the owner of its shards, or null
  SliceContext context;                ///< of the part: offset is that of its first element
  std::span<const std::size_t> shape;  ///< of the gradient
  std::size_t share = 0;               ///< of a slice that goes by host
  /// After SliceJob::pin_blocks(): the blocks that its share had before it, and in all.
  std::size_t blocks_before = 0, planned_blocks = 0;
  /// The elements of its whole matrix, if share_out() may split that by columns. Otherwise 0.
  std::size_t splittable_count = 0;
};

/// Bytes that a slice takes of the credit at least: the cost of a message does not fall with its
/// bytes.
constexpr std::size_t kSmallestCharge = 4096;

class DeviceGradients;
class HostLayout;

/// What an exchange needs to know. Lives as long as the operation.
struct SliceJob {
  std::vector<SlicePart> parts;
  DType dtype = DType::Float32;
  ReduceOp op = ReduceOp::Average;
  std::shared_ptr<const Compressor> compressor;
  std::shared_ptr<const Compressor> reducer;  ///< encodes sums (Recompress)
  static constexpr int kAll = -1;
  int owner = kAll;                   ///< who gets the result
  bool dense = false;                 ///< elements travel as they are
  bool on_host = false;               ///< on a device: dense up to host memory, compressed there
  bool partial = false;               ///< data are fp32 sums of hosts, and dtype is narrower
  bool of_hosts = false;              ///< each rank stands for its host, and brings its sums
  bool over_senders = false;          ///< sparse merge: divides by the payloads that have an element
  /// The ranks other than the owner add their elements up, and the owner adds its own to that sum.
  bool is_relayed = false;
  /// If not 0, each part is shared out among the ranks by itself, in runs of so many elements.
  std::size_t share_unit = 0;
  std::uint32_t slice = 0;            ///< its index in the exchange
  DeviceGradients* device = nullptr;  ///< where the parts' memory is; null: host memory
  /// If set, exchanges that scatter sums and then gather them await it in between.
  std::function<Task<>(Operation&)> halfway = {};
  /// If set, a slice with an owner calls it when it has encoded the parts' data, to free them.
  std::function<void()> on_encoded = {};
  /// If set, such a slice keeps only its payloads after that. Its owner awaits this when they have
  /// arrived, and it may move the parts' results.
  std::function<Task<>(Operation&)> before_decoding = {};
  /// If set, it gets what the elements were before. Only where is_one_sum().
  std::byte* backup = nullptr;
  /// If set, the ranks of each host add their elements up first: by_host.hpp.
  const HostLayout* hosts = nullptr;
  /// Where hosts differ in size: which rank of each holds the first share, counted round.
  std::size_t first_seat = 0;

  /// It may be smaller than the slice that memory was reserved for, as after leave_out().
  bool lacks_parts = false;

  /// Recompress: from now on each block stays with the rank that adds it up, whichever parts leave
  /// or join the job. A second call changes nothing.
  void pin_blocks();
  /// Takes the parts of skipped gradients out. The others' blocks stay with the ranks that add them
  /// up in other steps, because the residuals of their sums are there.
  void leave_out(const std::function<bool(std::size_t gradient)>& is_skipped);

  /// Of the parts' data.
  DType input_dtype() const { return partial ? DType::Float32 : dtype; }
  /// The exchange is an all-reduce in place, and nothing else.
  bool is_one_sum() const {
    return dense && !partial && !halfway && owner == kAll && device == nullptr && !has_rounds() &&
           parts.size() == 1 && parts[0].data == parts[0].result;
  }
  /// Ranks on one host may add their elements up among themselves.
  bool may_sum_locally() const { return owner == kAll && !over_senders; }
  bool gives_result_to(int rank) const { return owner == kAll || owner == rank; }
  bool has_rounds() const { return compressor->traits().aggregation == Aggregation::Rounds; }
  std::size_t count() const {
    std::size_t total = 0;
    for (const auto& part : parts) total += part.count;
    return total;
  }
};

class PayloadCodec;
class SliceCodec;

/// Work on the results that this rank gets: true unless one of them is infinite or NaN. The same on
/// all ranks. `seen`: what exchange_slice() has returned; without it the slice is in host memory.
Task<bool> all_finite(Operation& op, const SliceJob& job, std::optional<bool> seen);

/// Runs the exchange of the compressor's aggregation class. At the end every part's result holds
/// the sum or average over all ranks, bit-identical on all ranks, accumulated in fp32 in rank
/// order. Returns whether this rank's results are finite, if it has
/// looked at them on the way.
Task<std::optional<bool>> exchange_slice(Operation& op, const SliceJob& job);

/// The same for a slice that travels as messages.
Task<> exchange_messages(Operation& op, const SliceJob& job, SliceCodec& codec);
/// The part of that for slices whose payloads are encoded once, as those of sparse methods are.
Task<> exchange_encoded_once(Operation& op, const SliceJob& job, PayloadCodec& codec);

/// Dense: elements are summed as they are.
Task<> dense_exchange(Operation& op, const SliceJob& job, SliceCodec& codec);
/// Linear: the bodies of all payloads are summed as vectors, then decoded.
Task<> linear_exchange(Operation& op, const SliceJob& job, PayloadCodec& codec);
/// Recompress: each rank owns a shard of blocks, decodes and adds everybody's payload of it,
/// encodes the sum again and hands that to all. The owner of a relayed slice has no shard and no
/// payload, and it alone gets the sums.
Task<> recompress_exchange(Operation& op, const SliceJob& job, SliceCodec& codec);
/// Sparse-merge: everybody's payloads to everybody, decoded and added in rank order. If those are
/// more bytes than the elements (merges_payloads()), owners of shards add up what is left of them,
/// and the sums go to all: never more than a dense exchange sends.
Task<> sparse_merge_exchange(Operation& op, const SliceJob& job, PayloadCodec& codec);
/// Rounds: the method says what the ranks do.
Task<> rounds_exchange(Operation& op, const SliceJob& job, SliceCodec& codec);
/// Everybody's payloads to all ranks that get the result. They decode and add them in rank order.
Task<> exchange_payloads(Operation& op, const SliceJob& job, PayloadCodec& codec);

}  // namespace tersum::runtime
