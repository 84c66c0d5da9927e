#include "src/named/named_device.hpp"

namespace tersum::runtime {
namespace {

void append_tensor(JoinedTensors& joined, const void* data, std::size_t bytes) {
  joined.tensors.emplace_back(static_cast<std::byte*>(const_cast<void*>(data)), bytes);
  joined.bytes += bytes;
}

/// Returns whether kernels can do the run. The answer is the same on all ranks.
bool suits_kernels(const Operation& op, const NamedRun& run) {
  for (int rank = 1; rank < op.size(); ++rank)
    if (op.host(rank) != op.host(0)) return false;
  // A rank that has joined may never have named its GPU.
  if (!run.present.empty() || run.call.kind == NamedKind::Adasum) return false;
  if (run.call.kind != NamedKind::AllReduce && run.call.kind != NamedKind::ReduceScatter)
    return true;
  const DType dtype = run.pieces.front().terms.dtype;
  const bool is_scaled = run.call.pre_scale != 1 || run.call.post_scale != 1;
  return dtype <= DType::Bool && run.call.op <= ReduceOp::Product &&
         (is_floating(dtype) || !is_scaled);
}

}  // namespace

JoinedTensors JoinedTensors::inputs_of(const NamedRun& run) {
  JoinedTensors joined;
  for (const NamedPiece& piece : run.pieces)
    append_tensor(joined, piece.input, piece.terms.bytes());
  return joined;
}

JoinedTensors JoinedTensors::outputs_of(const NamedRun& run, int rank) {
  JoinedTensors joined;
  for (const NamedPiece& piece : run.pieces)
    append_tensor(joined, piece.output, result_bytes(run.call.kind, piece.terms, piece.rows, rank));
  return joined;
}

HostCopy::HostCopy(const NamedRun& run, int rank,
                   const std::function<std::byte*(std::size_t)>& memory)
    : run_(run),
      inputs_(JoinedTensors::inputs_of(run)),
      outputs_(JoinedTensors::outputs_of(run, rank)),
      input_(memory(inputs_.bytes)),
      output_(makes_results(run.call.kind) ? memory(outputs_.bytes) : input_) {
  std::size_t offset = 0;  // Only a run in place has several pieces.
  for (NamedPiece& piece : run_.pieces) {
    piece.input = input_ + offset;
    piece.output = output_ + offset;
    offset += piece.terms.bytes();
  }
  if (run.call.kind != NamedKind::Broadcast) return;
  if (rank != run.call.root)
    inputs_ = {};
  else if (run.pieces.front().input == run.pieces.front().output)
    outputs_ = {};
}

Task<> HostCopy::load(Operation& op, NamedDevice& device) const {
  return device.to_host(op, input_, inputs_);
}

Task<> HostCopy::store(Operation& op, NamedDevice& device) const {
  return device.from_host(op, outputs_, output_);
}

Task<> run_on_device(Operation& op, const NamedRun& run, NamedDevice& device) {
  if (suits_kernels(op, run)) {
    Task<bool> inside = device.run_inside_host(op, run);
    const bool is_done = co_await inside;
    if (is_done) co_return;
  }
  const HostCopy copy(run, op.rank(), [&](std::size_t bytes) { return op.scratch(bytes).data(); });
  Task<> loaded = copy.load(op, device);
  co_await loaded;
  Task<> exchanged = run_named(op, copy.run());
  co_await exchanged;
  Task<> stored = copy.store(op, device);
  co_await stored;
}

}  // namespace tersum::runtime
