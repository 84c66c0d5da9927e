// Communicator: a fixed group of ranks and the collectives between them.
#pragma once

#if __cplusplus <= 201703L
#error "Tersum needs C++20: compile with -std=c++20."
#endif

#include <chrono>
#include <cstddef>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "tersum/config.hpp"
#include "tersum/types.hpp"
#include "tersum/work.hpp"

namespace tersum {

class CommunicatorState;

/// For receive(): whoever sends first.
inline constexpr int kAnyRank = -1;

/// For send_receive(): one end of a message.
struct Message {
  void* data = nullptr;  ///< what is sent, and stays as it is; or where it goes
  std::size_t count = 0;
  DType dtype = DType::Float32;
  int peer = 0;  ///< the rank at the other end, which may be this one
  bool sending = false;
};

/// Settings of one call.
struct CallOptions {
  /// Factor of every input element. Reductions of floating dtypes only.
  double pre_scale = 1.0;
  /// Factor of every result element. Reductions of floating dtypes only.
  double post_scale = 1.0;
  /// Deadline of this call; 0: TERSUM_TIMEOUT_MS.
  std::chrono::milliseconds timeout{0};
  /// Of messages and create_group(), 0 or more. Messages of different tags do not wait for each other.
  int tag = 0;
  /// For tensors in GPU memory: the call runs in this stream, after what is there already. Tensors
  /// in host memory take none.
  Stream stream{};
  /// Set this if you never query the Work: it is returned as done, and status() reports errors. The
  /// call then costs little more than its kernel launch. It concerns GPU memory of ranks of one
  /// host; elsewhere it changes nothing.
  /// - The stream's order says when the result is there.
  /// - The communicator may be destroyed once the stream has come past the call.
  /// - The stream must exist until the communicator's next call.
  /// - An address that was GPU memory in one such call must not become host memory later.
  bool stream_ordered = false;
  /// A failed call may leave anything in the output. That saves large calls in host memory a
  /// copy. By default the output is as it was.
  bool may_spoil = false;
  /// Spec of the compressor, such as "preset:lean", for fp32, bf16 or fp16 in the sums and averages
  /// of all_reduce() and reduce_scatter(), in all_gather() and in messages. "none": they are exact.
  /// - Empty: TERSUM_SUM_COMPRESSOR decides for sums and averages of 64 KiB or more between hosts.
  /// - All ranks of the call give the same method and parameters; else they get Mismatch.
  /// - Methods with state, rounds or a warm-up, other dtypes and other calls: InvalidArgument.
  /// - All ranks get the same bits. What send_receive() sends to this rank itself stays as it is.
  /// - Random draws depend on TERSUM_SEED, the sender, the number of the call and the element.
  /// - The GPU compresses its sums, and the call blocks until they are done. For other calls GPU
  ///   memory passes through host memory, in the stream's order, and the CPU compresses it.
  std::string compressor{};
  /// With it, a compressed sum of GPU memory does not block. The stream does not wait for it either,
  /// so touch its tensors only when the Work is done. It changes nothing for other calls.
  bool detached = false;
};

/// The most bytes in which `count` elements travel to one rank in a compressed all-gather or
/// message. Error InvalidArgument for a spec or dtype that the call would refuse.
std::size_t compressed_bytes(std::string_view compressor, std::size_t count, DType dtype);

/// A ticket: text of at most 127 characters that says where the ranks of a new job meet. Call this in
/// the process that becomes rank 0; it listens on a free port from then on. Hand the text to the other
/// ranks, and set Config::ticket to it on all of them. It holds a secret, which adds to Config::secret.
/// The host of Config::root, if there is one, is tried as a further address of rank 0. Error System if
/// the process cannot listen.
std::string make_ticket(const Config& config = Config::from_environment());

/// A fixed group of ranks and the collectives between them. A handle that is cheap to copy.
///
/// Calls:
/// - Every call returns a Work at once. Keep the buffers alive and untouched until it is done.
/// - Any thread may call. All ranks must make the calls on a communicator in the same order.
/// - In place means input == output. A pointer may be null when its count is 0.
///
/// Errors:
/// - A bad argument throws Error InvalidArgument at once.
/// - Ranks that disagree about a call (collective, count, dtype, operator, root, scale) all get
///   Mismatch, with both views. The communicator stays usable.
/// - PeerLost and Timeout end the communicator: pending and later calls fail with the first cause.
/// - A failed call leaves its input unchanged, in place too.
///
/// The end of the process:
/// - exit() and the return from main tell the other ranks that this one has left. So a forgotten
///   communicator does no harm, and the process keeps its exit status.
/// - After that, calls are InvalidState, callbacks are not called, and waiting threads stay
///   blocked.
/// - Buffers of pending calls must not be static objects made after connect(): those die first.
/// - The main thread must not end alone with pthread_exit().
/// - After fork(), the child is no member. Its calls are InvalidState, and it can connect() to
///   another job. The parent goes on as before.
///
/// GPU memory:
/// - All calls take tensors in GPU memory: both tensors or none. The work goes into
///   CallOptions::stream, and the thread's current device must be the rank's GPU.
/// - The first such call blocks while it sets up the connection, and cannot be captured into a CUDA
///   graph. If it is a message, all messages of the communicator go through host memory.
/// - Calls may be in different streams. Collectives run in the order of the calls all the same;
///   messages wait for none of them.
/// - A failed call leaves its output undefined. The CUDA context stays usable.
/// - To make barrier() a device call, pass a stream, on all ranks or none. The same holds for a
///   rank that neither sends nor receives in all_to_all_v(). Name the default stream as
///   cudaStreamLegacy there, because null means no stream.
///
/// GPUs of one host that can map each other's memory (up to 8 ranks):
/// - Calls are kernels, and can be captured. Launch such a graph only while the communicator lives.
/// - The first call with a new count, dtype, operator, root or scale compares these between ranks,
///   and its Work ends after that. Every all_to_all_v() does so. A difference is Mismatch and ends
///   the communicator.
/// - A difference in a later call shows as Timeout.
/// - If several communicators make calls of 32 MiB or more at once, all ranks must make these calls
///   in the same order.
///
/// All other GPUs:
/// - Calls go through host memory and cannot be captured. They are checked like calls on host
///   memory. Between hosts with several ranks each, a difference ends the communicator.
/// - Give each rank a process of its own. Where ranks of one process share a GPU, a waiting stream
///   can hold up the work that another rank needs, until the Timeout. If it must be so: set
///   CUDA_DEVICE_MAX_CONNECTIONS above the number of streams, and call cudaFree() and copy pageable
///   memory only when no call is pending.
class Communicator {
 public:
  /// Joins the job that `config` and the launcher's variables describe. Blocks until all ranks have
  /// joined, at most config.join_timeout. Each call is one rank: a process can hold several.
  static Communicator connect(const Config& config = Config::from_environment());

  Communicator() = default;
  /// For the library. TERSUM_SUM_COMPRESSOR reaches neither an exact handle nor the groups it makes.
  explicit Communicator(std::shared_ptr<CommunicatorState> state, bool is_exact = true)
      : state_(std::move(state)), is_exact_(is_exact) {}
  bool valid() const noexcept { return state_ != nullptr; }

  int rank() const;
  int size() const;
  /// The rank in the whole job of this group's `rank`.
  int world_rank(int rank) const;
  const Config& config() const;

  /// Reduces input[count] of all ranks into output[count], with the same bits on all. May be in place.
  Work all_reduce(const void* input, void* output, std::size_t count, DType dtype,
                  ReduceOp op = ReduceOp::Sum, const CallOptions& options = {});

  /// Reduces input[count * size()] of all ranks; rank r gets part r in output[count]. In place:
  /// output is part rank() of input.
  Work reduce_scatter(const void* input, void* output, std::size_t count, DType dtype,
                      ReduceOp op = ReduceOp::Sum, const CallOptions& options = {});

  /// reduce_scatter() with counts[r] elements for rank r. All ranks give the same `counts`.
  Work reduce_scatter_v(const void* input, void* output, std::span<const std::size_t> counts,
                        DType dtype, ReduceOp op = ReduceOp::Sum, const CallOptions& options = {});

  /// Collects input[count] of all ranks in output[count * size()]. In place: input is part rank().
  Work all_gather(const void* input, void* output, std::size_t count, DType dtype,
                  const CallOptions& options = {});

  /// all_gather() with counts[r] elements from rank r. All ranks give the same `counts`.
  Work all_gather_v(const void* input, void* output, std::span<const std::size_t> counts,
                    DType dtype, const CallOptions& options = {});

  /// Copies data[count] of `root` to data[count] of all ranks.
  Work broadcast(void* data, std::size_t count, DType dtype, int root,
                 const CallOptions& options = {});

  /// Reduces input[count] of all ranks into output[count] of `root`. Others' output may be null.
  Work reduce(const void* input, void* output, std::size_t count, DType dtype, ReduceOp op,
              int root, const CallOptions& options = {});

  /// Sends part r of input[count * size()] to rank r, as part rank() of its output. Not in place.
  Work all_to_all(const void* input, void* output, std::size_t count, DType dtype,
                  const CallOptions& options = {});

  /// all_to_all() with send_counts[r] elements to rank r and receive_counts[r] elements from it.
  /// Parts follow each other without gaps.
  Work all_to_all_v(const void* input, std::span<const std::size_t> send_counts, void* output,
                    std::span<const std::size_t> receive_counts, DType dtype,
                    const CallOptions& options = {});

  /// Sends data[count] to `peer`. The n-th send to a peer meets its n-th receive from this rank
  /// with the same tag; counts and dtypes must agree.
  Work send(const void* data, std::size_t count, DType dtype, int peer,
            const CallOptions& options = {});
  /// The other side of send(). From kAnyRank it takes the next message with this tag, and
  /// Work::source() tells whose it was; receives that come after it, with this tag, wait for it.
  Work receive(void* data, std::size_t count, DType dtype, int peer,
               const CallOptions& options = {});

  /// Sends and receives at once: none of these messages waits for another one, but those to the same
  /// peer keep their order. They meet those of send() and receive(), too. What this rank sends to
  /// itself it receives in the same call. All are in host memory, or all in GPU memory.
  Work send_receive(std::span<const Message> messages, const CallOptions& options = {});

  /// Done when all ranks have called it. With a stream: later work in the stream starts when the
  /// streams of all ranks have reached the barrier.
  Work barrier(const CallOptions& options = {});

  /// Makes a new group of the ranks that give the same `color`, ordered by (key, rank). All ranks
  /// of this group must call it; it blocks. With color < 0 this rank gets an invalid handle.
  Communicator split(int color, int key = 0);

  /// Makes a new group of `ranks` of this one, in their order. These ranks alone call it, with the
  /// same list; it blocks. Groups can be made at the same time in several threads if their members
  /// or CallOptions::tag differ. If a member does not come, the others get Timeout (after
  /// CallOptions::timeout), and this group stays usable.
  Communicator create_group(std::span<const int> ranks, const CallOptions& options = {});

  /// Replaces TERSUM_TIMEOUT_MS for this group on this rank: for later calls, for the steps of its
  /// exchanges, and for groups that are made of it later. More than a year counts as a year. Error
  /// InvalidArgument unless it is positive. Any thread.
  void set_timeout(std::chrono::milliseconds timeout);

  /// Ends all pending calls on this group, on all ranks, with Aborted and `reason`. Later calls
  /// fail the same way.
  void abort(const std::string& reason);

  /// Ok, or the error that ended this communicator.
  Status status() const;

  /// Bytes that this rank has sent to others since the start, without headers. Peer-memory calls
  /// count the least they must send; graph replays count nothing.
  std::uint64_t sent_bytes() const;

  /// Says that kernels of another library, such as NCCL, wait for other ranks on this GPU. Gradient
  /// exchanges, in any group of this job, then launch no further kernel that waits. Those that are
  /// made afterwards are faster. One rank's word is enough. Never blocks.
  void share_device();

  const std::shared_ptr<CommunicatorState>& state() const noexcept { return state_; }

 private:
  std::shared_ptr<CommunicatorState> state_;
  bool is_exact_ = true;
};

}  // namespace tersum
