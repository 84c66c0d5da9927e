#include "tersum/communicator.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <numeric>

#include "src/collectives/collective_call.hpp"
#include "src/collectives/reduce.hpp"
#include "src/session/session.hpp"
#include "src/sums/sum_calls.hpp"

namespace tersum {
namespace {

using runtime::CallKind;
using runtime::CollectiveCall;
using runtime::Operation;

[[noreturn]] void refuse(CallKind kind, const std::string& what) {
  throw Error(Code::InvalidArgument, std::string(to_string(kind)) + ": " + what);
}

CommunicatorState& checked(const std::shared_ptr<CommunicatorState>& state) {
  if (!state)
    throw Error(Code::InvalidState,
                "this Communicator is empty: get one from connect() or split()");
  return *state;
}

/// For what needs the engine.
CommunicatorState& usable(const std::shared_ptr<CommunicatorState>& state) {
  checked(state).session->require_usable();
  return *state;
}

/// What every call checks before anything is submitted.
struct Checks {
  const CollectiveCall& call;
  const CommunicatorState& state;

  [[noreturn]] void refuse(const std::string& what) const { tersum::refuse(call.kind, what); }

  /// For calls that combine nothing.
  void copies() const {
    dtype();
    if (call.pre_scale != 1.0 || call.post_scale != 1.0) refuse("scales belong to reductions");
  }
  void reduces() const {
    dtype();
    if (static_cast<int>(call.op) >= kReduceOpCount)
      refuse("unknown operator " + std::to_string(static_cast<int>(call.op)));
    if (const auto why = runtime::refusal(call.dtype, call.op); !why.empty())
      refuse(std::string(why));
    if (!std::isfinite(call.pre_scale) || !std::isfinite(call.post_scale))
      refuse("scales must be finite");
    if (!is_floating(call.dtype) && (call.pre_scale != 1.0 || call.post_scale != 1.0))
      refuse("scales need a floating dtype, not " + std::string(to_string(call.dtype)));
  }
  void dtype() const {
    if (element_bytes(call.dtype) == 0)
      refuse("unknown dtype " + std::to_string(static_cast<int>(call.dtype)));
  }
  void memory(const char* name, const void* data, std::size_t count) const {
    if (count == 0) return;
    if (count > (std::size_t{1} << 48))
      refuse("count " + std::to_string(count) + " is beyond any memory");
    if (data == nullptr)
      refuse(std::string(name) + " is null, with " + std::to_string(count) + " elements");
    if (reinterpret_cast<std::uintptr_t>(data) % element_bytes(call.dtype) != 0)
      refuse(std::string(name) + " is not aligned to its element type " +
             std::string(to_string(call.dtype)));
  }
  /// One for each rank, of the parts of a tensor. Returns this rank's.
  std::size_t counts(std::span<const std::size_t> counts, const char* name,
                     const void* data) const {
    if (counts.size() != static_cast<std::size_t>(state.group->size()))
      refuse("counts has " + std::to_string(counts.size()) + " entries for " +
             std::to_string(state.group->size()) + " ranks");
    for (std::size_t count : counts) memory(name, data, count);
    return counts[static_cast<std::size_t>(state.group->rank())];
  }
  /// Both tensors, of call.count elements or of that for each rank.
  void tensors() const {
    memory("input", call.input, call.count);
    memory("output", call.output, call.count);
  }
  /// True if the tensors are in device memory. Both are, or none (null: has no part in it).
  bool device(const void* input, const void* output) const {
    const auto is_device =
        call.stream_ordered ? runtime::is_known_device_memory : runtime::is_device_memory;
    const bool first = is_device(input ? input : output);
    if (input && output && input != output && is_device(output) != first)
      refuse("one tensor is in device memory and the other is not");
    return first;
  }
  void peer(const char* name) const {
    if (call.peer < 0 || call.peer >= state.group->size())
      refuse(std::string(name) + " " + std::to_string(call.peer) + " is outside 0.." +
             std::to_string(state.group->size() - 1));
  }
};

std::size_t sum(const std::vector<std::size_t>& counts) {
  return std::accumulate(counts.begin(), counts.end(), std::size_t{0});
}

runtime::Coding coding_of(CallKind kind, DType dtype, const std::string& spec) {
  const bool sums = runtime::reduces(kind) && kind != CallKind::Reduce;
  if (spec.empty() || spec == "none") return {};
  if (sums || kind == CallKind::AllGather || kind == CallKind::PointToPoint)
    return runtime::Coding::of(spec, dtype);
  refuse(kind, "only all_reduce(), reduce_scatter(), all_gather() and messages take a compressor");
}

CollectiveCall make_call(CallKind kind, const void* input, void* output, std::size_t count,
                         DType dtype, const CallOptions& options) {
  return {.kind = kind,
          .input = input,
          .output = output,
          .count = count,
          .dtype = dtype,
          .pre_scale = options.pre_scale,
          .post_scale = options.post_scale,
          .tag = options.tag,
          .may_spoil = options.may_spoil,
          .coding = coding_of(kind, dtype, options.compressor),
          .timeout = options.timeout,
          .stream = options.stream,
          .stream_ordered = options.stream_ordered,
          .detached = options.detached};
}

/// GPUs know the dtypes up to bool and the operators up to product. Wider unsigned numbers move, and
/// are added and multiplied, as signed ones.
void fit_for_device(CollectiveCall& call) {
  const bool is_unsigned = call.dtype > DType::Bool, combines = runtime::reduces(call.kind);
  const bool wraps = call.op == ReduceOp::Sum || call.op == ReduceOp::Product;
  if (call.kind == CallKind::ReduceScatterV ||
      (combines && (call.op > ReduceOp::Product || (is_unsigned && !wraps))))
    throw Error(Code::Unsupported,
                signature_of(call).describe() +
                    " is not there for GPU memory yet: copy the tensor to host memory for it");
  if (call.kind == CallKind::PointToPoint && call.peer == kAnyRank)
    throw Error(Code::Unsupported,
                "receive from any rank is not there for GPU memory yet: name it");
  if (call.tag != 0)
    throw Error(Code::Unsupported, "messages between GPUs have no tags yet: leave tag at 0");
  if (!is_unsigned) return;
  const std::size_t bytes = element_bytes(call.dtype);
  call.dtype = bytes == 2 ? DType::Int16 : bytes == 4 ? DType::Int32 : DType::Int64;
}

constexpr std::chrono::milliseconds kForever = std::chrono::hours(24 * 365);

/// What holds for every call, wherever its tensors are.
void prepare(const CommunicatorState& state, CollectiveCall& call, bool on_device) {
  // Without elements there is nothing that would have to come in a stream's order.
  const bool has_tensors = call.count > 0 || call.kind == CallKind::AllToAllV;
  if (!on_device && call.stream.handle != nullptr && has_tensors)
    throw Error(Code::Unsupported,
                "streams belong to device memory; these tensors are in host memory");
  if (call.timeout.count() < 0) refuse(call.kind, "the timeout is negative");
  if (call.tag < 0) refuse(call.kind, "a tag is not negative");
  call.timeout = std::min(call.timeout, kForever);
  call.on_device = on_device;
  if (call.coding) call.coding.seed = state.session->config().seed;
  if (on_device) fit_for_device(call);
}

/// Calls of up to so many bytes are over soon: who waits for one can run it.
constexpr std::size_t kSmallCall = 4 << 20;

bool is_small(const CollectiveCall& call) {
  return call.kind != CallKind::AllToAllV && call.count * element_bytes(call.dtype) <= kSmallCall;
}

std::shared_ptr<WorkState> start_on_host(CommunicatorState& state, CollectiveCall& call) {
  if (call.is_compressed_sum()) return start_compressed_sum(state, std::move(call));
  const auto timeout =
      call.timeout.count() > 0 ? call.timeout : state.session->timeout_of(*state.group);
  auto& engine = state.session->engine();
  runtime::Engine::on_any_engine_thread() ? engine.room().enter_now() : engine.room().enter();
  const bool small = is_small(call);
  const auto work = small ? std::make_shared<runtime::SmallCallWork>(engine.progress())
                          : std::make_shared<WorkState>();
  const auto signature = signature_of(call);
  const bool is_pair = call.kind == CallKind::PointToPoint;
  const int peer = call.peer;
  const bool sending = call.sending;
  const auto tag = static_cast<std::uint32_t>(call.tag);
  auto operation = std::make_shared<Operation>(
      engine, state.group, signature, work, timeout,
      [call = std::move(call)](Operation& op) { return runtime::run_on_host(op, call); });
  operation->takes_room = true;
  auto start = runtime::make_command([&engine, operation, is_pair, peer, sending, tag]() mutable {
    if (is_pair)
      engine.start_pair(std::move(operation), peer, sending, tag);
    else
      engine.start(std::move(operation));
  });
  start->is_small_call = small;
  engine.submit(std::move(start));
  if (small) static_cast<runtime::SmallCallWork&>(*work).hand_out();
  return work;
}

/// Starts a checked call where its tensors are.
Work start(CommunicatorState& state, CollectiveCall& call, bool on_device) {
  prepare(state, call, on_device);
  if (call.kind != CallKind::PointToPoint) call.draw = state.calls++;
  if (!on_device) return Work(start_on_host(state, call));
  if (call.is_compressed_sum()) return Work(state.device_sums().start(call));
  auto& way = state.device_for(call);
  return Work(call.kind == CallKind::PointToPoint ? way.send_receive({&call, 1}) : way.start(call));
}

/// One end of a message, with what every such call checks.
CollectiveCall message_call(const CommunicatorState& state, const Message& message,
                            const CallOptions& options) {
  auto call =
      make_call(CallKind::PointToPoint, message.sending ? message.data : nullptr,
                message.sending ? nullptr : message.data, message.count, message.dtype, options);
  call.peer = message.peer;
  call.sending = message.sending;
  const Checks check{call, state};
  check.copies();
  if (message.sending || message.peer != kAnyRank) check.peer("peer");
  check.memory("data", message.data, message.count);
  return call;
}

/// Of the messages that stay on this rank the n-th that is sent is the n-th that is received.
void check_pairs(const std::vector<CollectiveCall>& calls, int rank) {
  std::vector<std::size_t> sent, received;
  for (const CollectiveCall& call : calls)
    if (call.peer == rank)
      (call.sending ? sent : received).push_back(call.count * element_bytes(call.dtype));
  if (sent != received)
    refuse(CallKind::PointToPoint,
           "what a rank sends to itself it must receive in the same call, with the same sizes");
}

/// Of one call, in host memory.
void copy_to_itself(const std::vector<CollectiveCall>& calls, int rank) {
  auto received = calls.begin();
  for (const CollectiveCall& sent : calls) {
    if (sent.peer != rank || !sent.sending) continue;
    while (received->peer != rank || received->sending) ++received;
    if (sent.count > 0)
      std::memmove(received->output, sent.input, sent.count * element_bytes(sent.dtype));
    ++received;
  }
}

}  // namespace

std::size_t compressed_bytes(std::string_view compressor, std::size_t count, DType dtype) {
  if (element_bytes(dtype) == 0 || count > (std::size_t{1} << 48))
    throw Error(Code::InvalidArgument,
                "compressed_bytes: the dtype is unknown, or the count is beyond any memory");
  const auto coding = runtime::Coding::of(compressor, dtype);
  return coding ? coding.room(count) : count * element_bytes(dtype);
}

int Communicator::rank() const {
  return checked(state_).group->rank();
}
int Communicator::size() const {
  return checked(state_).group->size();
}
const Config& Communicator::config() const {
  return checked(state_).session->config();
}
Status Communicator::status() const {
  return checked(state_).status();
}
void Communicator::share_device() {
  checked(state_).session->share_device();
}

std::uint64_t Communicator::sent_bytes() const {
  return checked(state_).group->sent_bytes.load();
}

int Communicator::world_rank(int rank) const {
  const auto& group = *checked(state_).group;
  if (rank < 0 || rank >= group.size())
    throw Error(Code::InvalidArgument, "rank " + std::to_string(rank) + " is outside 0.." +
                                           std::to_string(group.size() - 1));
  return group.world(rank);
}

Work Communicator::all_reduce(const void* input, void* output, std::size_t count, DType dtype,
                              ReduceOp op, const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::AllReduce, input, output, count, dtype, options);
  call.op = op;
  call.algorithm =
      runtime::parse_algorithm(state.session->config().algorithm, count * element_bytes(dtype));
  const Checks check{call, state};
  check.reduces();
  check.tensors();
  choose_compressor(state, call, !is_exact_ && options.compressor.empty());
  return start(state, call, count > 0 && check.device(input, output));
}

Work Communicator::reduce_scatter(const void* input, void* output, std::size_t count, DType dtype,
                                  ReduceOp op, const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::ReduceScatter, input, output, count, dtype, options);
  call.op = op;
  const Checks check{call, state};
  check.reduces();
  check.tensors();
  choose_compressor(state, call, !is_exact_ && options.compressor.empty());
  return start(state, call, count > 0 && check.device(input, output));
}

Work Communicator::reduce_scatter_v(const void* input, void* output,
                                    std::span<const std::size_t> counts, DType dtype, ReduceOp op,
                                    const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::ReduceScatterV, input, output, 0, dtype, options);
  call.op = op;
  const Checks check{call, state};
  check.reduces();
  const std::size_t own = check.counts(counts, "input", input);
  check.memory("output", output, own);
  call.receive_counts.assign(counts.begin(), counts.end());
  call.count = sum(call.receive_counts);
  choose_compressor(state, call, !is_exact_ && options.compressor.empty());
  return start(state, call, call.count > 0 && check.device(input, own > 0 ? output : nullptr));
}

Work Communicator::all_gather(const void* input, void* output, std::size_t count, DType dtype,
                              const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::AllGather, input, output, count, dtype, options);
  const Checks check{call, state};
  check.copies();
  check.tensors();
  return start(state, call, count > 0 && check.device(input, output));
}

Work Communicator::all_gather_v(const void* input, void* output,
                                std::span<const std::size_t> counts, DType dtype,
                                const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::AllGatherV, input, output, 0, dtype, options);
  const Checks check{call, state};
  check.copies();
  const std::size_t own = check.counts(counts, "output", output);
  check.memory("input", input, own);
  call.receive_counts.assign(counts.begin(), counts.end());
  call.count = sum(call.receive_counts);
  return start(state, call, call.count > 0 && check.device(own > 0 ? input : nullptr, output));
}

Work Communicator::broadcast(void* data, std::size_t count, DType dtype, int root,
                             const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::Broadcast, data, data, count, dtype, options);
  call.peer = root;
  const Checks check{call, state};
  check.copies();
  check.peer("root");
  check.memory("data", data, count);
  return start(state, call, count > 0 && check.device(data, data));
}

Work Communicator::reduce(const void* input, void* output, std::size_t count, DType dtype,
                          ReduceOp op, int root, const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::Reduce, input, output, count, dtype, options);
  call.op = op;
  call.peer = root;
  const Checks check{call, state};
  check.reduces();
  check.peer("root");
  const bool is_root = state.group->rank() == root;
  check.memory("input", input, count);
  if (is_root) check.memory("output", output, count);
  return start(state, call, count > 0 && check.device(input, is_root ? output : nullptr));
}

Work Communicator::all_to_all(const void* input, void* output, std::size_t count, DType dtype,
                              const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::AllToAll, input, output, count, dtype, options);
  const Checks check{call, state};
  check.copies();
  check.tensors();
  return start(state, call, count > 0 && check.device(input, output));
}

Work Communicator::all_to_all_v(const void* input, std::span<const std::size_t> send_counts,
                                void* output, std::span<const std::size_t> receive_counts,
                                DType dtype, const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::AllToAllV, input, output, 0, dtype, options);
  const Checks check{call, state};
  check.copies();
  const auto size = static_cast<std::size_t>(state.group->size()),
             rank = static_cast<std::size_t>(state.group->rank());
  if (send_counts.size() != size || receive_counts.size() != size)
    check.refuse("send_counts and receive_counts need one entry for each of " +
                 std::to_string(size) + " ranks");
  if (send_counts[rank] != receive_counts[rank])
    check.refuse("this rank sends itself " + std::to_string(send_counts[rank]) +
                 " elements but expects " + std::to_string(receive_counts[rank]));
  for (std::size_t count : send_counts) check.memory("input", input, count);
  for (std::size_t count : receive_counts) check.memory("output", output, count);
  call.send_counts.assign(send_counts.begin(), send_counts.end());
  call.receive_counts.assign(receive_counts.begin(), receive_counts.end());
  const bool sends_any = sum(call.send_counts) > 0, receives_any = sum(call.receive_counts) > 0;
  const bool idle = !sends_any && !receives_any;
  // A rank that has no part in it says by its stream which way the others go.
  return start(state, call,
               idle ? options.stream.handle != nullptr || check.device(input, output)
                    : check.device(sends_any ? input : nullptr, receives_any ? output : nullptr));
}

Work Communicator::send(const void* data, std::size_t count, DType dtype, int peer,
                        const CallOptions& options) {
  auto& state = usable(state_);
  auto call = message_call(state, {const_cast<void*>(data), count, dtype, peer, true}, options);
  if (peer == state.group->rank()) refuse(call.kind, "a rank cannot send to itself alone");
  return start(state, call, count > 0 && runtime::is_device_memory(data));
}

Work Communicator::receive(void* data, std::size_t count, DType dtype, int peer,
                           const CallOptions& options) {
  auto& state = usable(state_);
  auto call = message_call(state, {data, count, dtype, peer, false}, options);
  if (peer == state.group->rank()) refuse(call.kind, "a rank cannot receive from itself alone");
  return start(state, call, count > 0 && runtime::is_device_memory(data));
}

Work Communicator::send_receive(std::span<const Message> messages, const CallOptions& options) {
  auto& state = usable(state_);
  const int rank = state.group->rank();
  std::vector<CollectiveCall> calls, on_device;
  for (const Message& message : messages) calls.push_back(message_call(state, message, options));
  check_pairs(calls, rank);
  const auto is_device = [](const CollectiveCall& call) {
    return call.count > 0 && runtime::is_device_memory(call.sending ? call.input : call.output);
  };
  for (CollectiveCall& call : calls) {
    prepare(state, call, is_device(call));
    if (call.on_device) on_device.push_back(call);
  }
  for (const CollectiveCall& call : calls)
    if (call.count > 0 && call.on_device == on_device.empty())
      refuse(call.kind, "one message is in device memory and another one is not");

  std::vector<std::shared_ptr<WorkState>> works;
  if (on_device.empty()) copy_to_itself(calls, rank);
  if (!on_device.empty()) works.push_back(state.device_for(on_device[0]).send_receive(on_device));
  for (CollectiveCall& call : calls)
    if (!call.on_device && call.peer != rank) works.push_back(start_on_host(state, call));
  if (works.empty()) {
    works.push_back(std::make_shared<WorkState>());
    works.back()->complete(Status::ok());
  }
  return Work(join(std::move(works)));
}

Work Communicator::barrier(const CallOptions& options) {
  auto& state = usable(state_);
  auto call = make_call(CallKind::Barrier, nullptr, nullptr, 0, DType::UInt8, options);
  Checks{call, state}.copies();
  return start(state, call, options.stream.handle != nullptr);
}

void Communicator::set_timeout(std::chrono::milliseconds timeout) {
  if (timeout.count() <= 0)
    throw Error(Code::InvalidArgument, "set_timeout: " + std::to_string(timeout.count()) +
                                           " ms is no timeout: give a positive one");
  checked(state_).group->timeout = std::min(timeout, kForever);
}

void Communicator::abort(const std::string& reason) {
  auto& state = usable(state_);
  const Status status(Code::Aborted, reason, "rank " + std::to_string(state.group->rank()));
  auto& engine = state.session->engine();
  if (engine.on_engine_thread() || !runtime::Engine::on_any_engine_thread())
    return state.session->run_on_engine([&] { engine.fail_group(*state.group, status, true); });
  // In a callback of another session, which must not wait.
  engine.submit(runtime::make_command(
      [&engine, group = state.group, status] { engine.fail_group(*group, status, true); }));
}

}  // namespace tersum
