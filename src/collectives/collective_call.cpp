#include "src/collectives/collective_call.hpp"

#include <algorithm>
#include <bit>
#include <string>

namespace tersum::runtime {
namespace {

using Runs = CallRuns::Runs;

[[noreturn]] void refuse(CallKind kind) {
  throw Error(Code::Internal, std::string(to_string(kind)) + " is no collective");
}

Runs even_runs(std::size_t count, std::size_t ranks) {
  Runs runs(ranks);
  for (std::size_t r = 0; r < ranks; ++r) runs[r] = {r * count, count};
  return runs;
}

Runs travelling_runs(const std::vector<std::size_t>& counts, std::size_t own) {
  Runs runs(counts.size());
  std::size_t offset = 0;
  for (std::size_t r = 0; r < runs.size(); offset += counts[r], ++r)
    runs[r] = {offset, r == own ? 0 : counts[r]};
  return runs;
}

Task<> run_compressed(Operation& op, const CollectiveCall& call) {
  const CodedRun run{call.coding, call.input, call.output, call.count, call.first, call.may_spoil};
  if (call.kind == CallKind::AllGather) return compressed_all_gather(op, run);
  return call.sending ? compressed_send(op, run, call.peer)
                      : compressed_receive(op, run, op.sender());
}

}  // namespace

std::size_t input_element_bytes(const CollectiveCall& call) noexcept {
  return call.contributors > 0 ? sizeof(float) : element_bytes(call.dtype);
}

Signature signature_of(const CollectiveCall& call) noexcept {
  Signature signature;
  signature.kind = call.kind;
  signature.dtype = call.dtype;
  signature.op = call.op;
  signature.root = call.kind == CallKind::PointToPoint ? -1 : call.peer;
  signature.count = call.count;
  if (call.kind == CallKind::AllGatherV || call.kind == CallKind::ReduceScatterV)
    signature.detail = digest_of(call.receive_counts);
  if (reduces(call.kind))
    signature.detail = mix(mix(signature.detail, std::bit_cast<std::uint64_t>(call.pre_scale)),
                           std::bit_cast<std::uint64_t>(call.post_scale));
  signature.step = call.on_device ? kDeviceMemory : 0;
  if (call.is_compressed_sum()) {
    signature.detail = mix(signature.detail, call.draw);
    signature.step |= call.coding.digest << kCompressorShift;
  } else if (call.coding) {
    signature.detail = call.coding.digest;
  }
  return signature;
}

Task<> run_on_host(Operation& op, const CollectiveCall& call) {
  if (call.coding) return run_compressed(op, call);
  const std::size_t bytes = call.count * element_bytes(call.dtype);
  const auto even_counts = [&] {
    return std::vector<std::size_t>(static_cast<std::size_t>(op.size()), call.count);
  };
  const Reduction reduction{call.input, call.output,    call.count,      call.dtype,
                            call.op,    call.pre_scale, call.post_scale, call.may_spoil};
  switch (call.kind) {
    case CallKind::AllReduce:
      return call.contributors > 0 ? all_reduce_partial(op, reduction, call.contributors)
                                   : all_reduce(op, reduction, call.algorithm);
    case CallKind::ReduceScatter:
      return reduce_scatter(op, reduction, even_counts());
    case CallKind::ReduceScatterV:
      return reduce_scatter(op, reduction, call.receive_counts);
    case CallKind::AllGather:
      return all_gather(op, call.input, call.output, even_counts(), call.dtype, call.may_spoil);
    case CallKind::AllGatherV:
      return all_gather(op, call.input, call.output, call.receive_counts, call.dtype,
                        call.may_spoil);
    case CallKind::Broadcast:
      return broadcast(op, op.rank() == call.peer ? const_cast<void*>(call.input) : call.output,
                       bytes, call.peer, call.may_spoil);
    case CallKind::Reduce:
      return reduce(op, reduction, call.peer);
    case CallKind::AllToAll:
      return all_to_all(op, call.input, call.output, call.count, call.dtype, call.may_spoil);
    case CallKind::AllToAllV:
      return all_to_all_v(op, call.input, call.send_counts, call.output, call.receive_counts,
                          call.dtype, call.may_spoil);
    case CallKind::PointToPoint:
      return call.sending ? send(op, call.input, bytes, call.peer)
                          : receive(op, call.output, bytes, op.sender(), call.may_spoil);
    case CallKind::Barrier:
      return barrier(op);
    case CallKind::Split:
    case CallKind::ExchangeSlice:
    case CallKind::DeviceSetup:
      break;
  }
  refuse(call.kind);
}

CallRuns::CallRuns(const CollectiveCall& call, int rank, int size) : longest(call.count) {
  const auto ranks = static_cast<std::size_t>(size), own = static_cast<std::size_t>(rank);
  const bool is_root = call.peer == rank;
  const Runs one(1, ElementRun{0, call.count});
  const auto parts = [&] {  // one side or both have a run for each rank
    most_runs = ranks;
    return even_runs(call.count, ranks);
  };
  sent = (ranks - 1) * call.count;  // the same to everybody, or a run for each
  switch (call.kind) {
    case CallKind::AllReduce:
      out = in = one;
      combines = true;
      sent = 2 * sent / ranks;  // of shares, there and back
      return;
    case CallKind::ReduceScatter:
      out = parts();
      in = one;
      combines = true;
      return;
    case CallKind::AllGather:
      out = one;
      in = parts();
      return;
    case CallKind::AllGatherV:
      out = Runs(1, ElementRun{0, call.receive_counts[own]});
      in = travelling_runs(call.receive_counts, own);
      sent = (ranks - 1) * call.receive_counts[own];
      most_runs = ranks;
      longest = *std::ranges::max_element(call.receive_counts);
      return;
    case CallKind::Broadcast:
      (is_root ? out : in) = one;
      if (!is_root) sent = 0;
      return;
    case CallKind::Reduce:
      out = one;
      if (is_root) in = one;
      combines = true;
      sent = is_root ? 0 : call.count;
      return;
    case CallKind::AllToAll:
      out = in = parts();
      return;
    case CallKind::AllToAllV:
      out = travelling_runs(call.send_counts, own);
      in = travelling_runs(call.receive_counts, own);
      most_runs = ranks;
      sent = longest = 0;
      for (const ElementRun& run : out) sent += run.count;
      for (const Runs* runs : {&out, &in})
        for (const ElementRun& run : *runs) longest = std::max(longest, run.count);
      return;
    case CallKind::PointToPoint:
      (call.sending ? out : in) = one;
      sent = call.sending ? call.count : 0;
      return;
    case CallKind::Barrier:
      out = in = one;  // of no elements: a slot tells where a stream has come to, and holds it
      return;
    case CallKind::ReduceScatterV:  // on GPUs there is none
    case CallKind::Split:
    case CallKind::ExchangeSlice:
    case CallKind::DeviceSetup:
      break;
  }
  refuse(call.kind);
}

}  // namespace tersum::runtime
