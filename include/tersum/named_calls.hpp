// Collectives with names. NamedCalls meet by them, in whatever order the ranks make them. A
// DeltaGather remembers the last result of each name, and sends only what has changed.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/communicator.hpp"
#include "tersum/types.hpp"
#include "tersum/work.hpp"

namespace tersum {

class DeltaMemory;
class NamedState;
class NamedWorkState;

enum class NamedKind : std::uint8_t {
  AllReduce = 0,
  /// Adds vectors so that their sum is no longer than it should be: what points the same way is
  /// averaged, what is orthogonal is added (Maleki et al., MLSys 2021). Each tensor by itself;
  /// floating dtypes only.
  Adasum = 1,
  /// Joins the tensors of all ranks along the first dimension, which may differ between them.
  AllGather = 2,
  Broadcast = 3,
  /// Sends splits[r] rows to rank r.
  AllToAll = 4,
  /// Reduces, and gives each rank its share of the rows; the first ranks get one more if they do not
  /// divide evenly.
  ReduceScatter = 5,
  /// Ends when all ranks have called it. Without tensors.
  Barrier = 6,
};

/// One tensor of a call, dense and in C's order.
struct NamedTensor {
  const void* input = nullptr;
  /// Where the result goes; may be the input. AllGather, AllToAll and ReduceScatter make memory for
  /// it themselves (NamedResult::data) and take none.
  void* output = nullptr;
  DType dtype = DType::Float32;
  std::vector<std::size_t> shape;
};

/// A call. What is not said to be this rank's own must agree on all ranks.
struct NamedCall {
  /// By which it meets the calls of other ranks. At most 64 KiB.
  std::string name;
  NamedKind kind = NamedKind::AllReduce;
  /// All or none of them are exchanged.
  std::vector<NamedTensor> tensors;
  ReduceOp op = ReduceOp::Sum;
  int root = 0;
  /// Factors of each input and each result of a reduction. Integers are rounded towards zero.
  double pre_scale = 1.0, post_scale = 1.0;
  /// Of AllToAll: rows for each rank, this rank's own. Empty: the same number for all.
  std::vector<std::size_t> splits;
  /// Among calls that could start, the lowest goes first. This rank's own: the lowest counts.
  int priority = 0;
  /// Whatever else must agree, in words that an error can show: "the second epoch".
  std::string remark;
  /// Of an AllReduce or ReduceScatter, as CallOptions::compressor. If it is empty,
  /// TERSUM_SUM_COMPRESSOR decides for each tensor by its own size.
  std::string compressor;
};

/// What a call gives besides what it writes to the caller's memory.
struct NamedResult {
  /// By tensor, if the call makes memory for results: the elements, aligned to 64 bytes.
  std::vector<std::shared_ptr<void>> data;
  /// By tensor and rank: rows that came from there. Of a ReduceScatter: that went there.
  std::vector<std::vector<std::size_t>> rows;
  /// Of NamedCalls::join(): the rank that has joined last.
  int last_joined = -1;
};

/// The Work of a named call.
class NamedWork : public Work {
 public:
  NamedWork() = default;
  explicit NamedWork(std::shared_ptr<NamedWorkState> state);
  /// Error InvalidState before the call has succeeded. Lives as long as a copy of this handle.
  const NamedResult& result() const;
  /// For a call on a GPU: puts a copy of result().data[tensor] to the GPU memory `to` into `stream`,
  /// which belongs to the current device. Never blocks. That entry of the data becomes null, and its
  /// memory is freed when the copy is done. One thread at a time.
  void take_result(std::size_t tensor, void* to, Stream stream) const;

 private:
  std::shared_ptr<NamedWorkState> named_;
};

/// Collectives that meet by name: ranks make them in any order, from any thread.
///
/// - A call starts when all ranks have made it. The first rank of the communicator hears of all
///   calls and gives out their order. A call that is repeated costs some bits for that.
/// - Small all-reduces that are ready at the same time travel together, unless they are compressed.
/// - If ranks disagree about a call, it fails on all of them with Mismatch, which names ranks and
///   values. All else goes on.
/// - A call that some rank has not made waits, without a deadline. The log tells who has not called
///   what, after TERSUM_STALL_WARNING_MS. If that rank leaves, the call fails with PeerLost.
/// - A rank that has no more data calls join().
///
/// A handle that is cheap to copy. With the last one pending calls end with Aborted.
class NamedCalls {
 public:
  NamedCalls() = default;
  /// All ranks of the communicator call it; it blocks. Several can live side by side.
  explicit NamedCalls(const Communicator& communicator);

  /// Keep the tensors' memory alive and untouched until the Work is done. Error InvalidArgument if a
  /// call of this name is pending on this rank, or if something is wrong with the call itself.
  NamedWork start(NamedCall call) const;

  /// The same for tensors on a GPU that are ready behind all that is in `stream` now. When the Work
  /// is done, any stream may use the results. All ranks of a call take the same form.
  ///
  /// - The first call takes the thread's current GPU for all later ones, and waits for its streams.
  /// - Inside one host the tensors stay on the GPUs. No kernel and no stream waits for another rank,
  ///   so calls need no common order with those of an exchange or of NCCL.
  /// - These go through host memory: calls between hosts, and while a rank has joined; compressed
  ///   sums; Adasum; scaled integers; and reductions that a Communicator lacks for GPU memory.
  /// - Memory that the call makes for results is the GPU's, or pinned if that is full.
  /// - A failed call leaves its outputs undefined. It cannot be captured into a CUDA graph.
  NamedWork start(NamedCall call, Stream stream) const;

  /// This rank makes no more calls until all ranks have joined, which ends the Work. Meanwhile the
  /// others' sums and averages count zeros for it, and other reductions leave it out. Other
  /// collectives of the others go on without it if `everything`, and fail otherwise.
  NamedWork join(bool everything = false) const;

  /// If every rank waits in calls that another has not made, and no call is made or runs for
  /// `timeout`, these calls fail with Mismatch, which lists them. A rank without a pending call is
  /// still waited for. Only the first rank's value counts. Zero, the default, sets no limit.
  void set_match_timeout(std::chrono::milliseconds timeout) const;

  int size() const;

  /// Bytes that this rank has sent for its calls, without headers.
  std::uint64_t sent_bytes() const;

 private:
  std::shared_ptr<NamedState> state_;
};

/// A result that a DeltaGather will be asked for.
struct DeltaKey {
  std::string key;
  std::size_t bytes = 0;  ///< of all ranks together
};

/// Where the tensors of a DeltaGather are, and where it keeps its copies.
enum class DeltaPlace : std::uint8_t {
  Host = 0,    ///< both are in host memory, and the CPU finds and applies the changes
  Pinned = 1,  ///< tensors are on a GPU, which reads the copies from pinned memory in each call
  Device = 2,  ///< both are on a GPU, so only the changes cross PCIe
};

/// Of one rank of a DeltaGather, so far.
struct DeltaStatistics {
  std::uint64_t sent_bytes = 0;        ///< to other ranks, without the transport's headers
  std::uint64_t link_sent_bytes = 0;   ///< those of them that went to other hosts
  std::uint64_t capacity_bytes = 0;    ///< what each host may keep; 0 inside one host
  std::uint64_t remembered_bytes = 0;  ///< what each host keeps
  std::uint64_t mended_pieces = 0;     ///< failed their hash here, and came again whole
  std::uint64_t cpu_bytes = 0;  ///< weights, masks and differences that the CPU has passed over
};

/// An all-gather that remembers: between hosts only the bytes travel that have changed since the
/// last call with the same key. The result is always that of Communicator::all_gather().
///
/// - Each host keeps one copy of each key's last result, of which each of its ranks has a share.
///   Changes cross a link once for each host. What they would not shrink travels as it is.
/// - For tensors on a GPU, kernels find and apply the changes, and the GPUs of a host read each
///   other's shares. No stream waits for another rank, so it can run beside NCCL.
/// - Each piece of 1 MiB that is made from a copy is checked against a hash of the owner's input.
///   If either copy was damaged, the piece is sent again whole, and the log says so.
/// - Copies may take half of the free memory, or as much of it as TERSUM_DELTA_BYTES says. The host
///   with the least decides. Keys that do not fit travel whole; the log says so, with the sizes.
/// - A Work does not wait for other hosts to confirm their copies. The key's next call does, and so
///   does the last handle. A piece that is sent again counts on the rank that asks for it.
/// - Inside one host nothing is kept.
///
/// A handle that is cheap to copy. With the last one pending calls end with Aborted.
class DeltaGather {
 public:
  DeltaGather() = default;
  /// All ranks of the communicator call it; it blocks. Its calls meet none of the communicator's.
  /// `planned` keys get their memory now, in this order; Error Mismatch unless all ranks give the
  /// same. Other keys get what is left. `local_ranks`: the processes on this host that keep such
  /// copies, in whatever group; they share the free memory. At least those of this job count.
  /// With 0, so do all that the launcher has started on this host.
  ///
  /// All ranks must agree on `place`; its GPU is the calling thread's current one. There a call
  /// works through at most `round_bytes` of a share at a time. That can only lower the usual size,
  /// 0 leaves it, and the rank with the least decides.
  explicit DeltaGather(const Communicator& communicator, const std::vector<DeltaKey>& planned = {},
                       int local_ranks = 0, DeltaPlace place = DeltaPlace::Host,
                       std::size_t round_bytes = 0);

  /// Collects input[bytes] of all ranks in output[bytes * ranks], both in the place's memory. The
  /// input is this rank's part of the output, or lies outside of it. Any thread; all ranks make the
  /// same calls in the same order, and several may be pending. A key may change its length.
  ///
  /// Errors are those of a Communicator's calls; different keys are a Mismatch. A failed call
  /// leaves the input unchanged, and anything in the rest of the output.
  ///
  /// Tensors on a GPU are ready behind all that is in `stream` now. When the Work is done, any
  /// stream may use the output.
  Work all_gather(std::string_view key, const void* input, void* output, std::size_t bytes,
                  Stream stream = {}) const;

  DeltaStatistics statistics() const;

  const std::shared_ptr<DeltaMemory>& memory() const noexcept { return memory_; }

 private:
  Communicator communicator_;
  std::shared_ptr<DeltaMemory> memory_;
};

}  // namespace tersum
