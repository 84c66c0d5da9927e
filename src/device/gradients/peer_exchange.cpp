#include "src/device/gradients/peer_exchange.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>

#include "compressors/wire/payload.hpp"
#include "cuda/core/error.hpp"
#include "src/collectives/collectives.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

/// What this rank sends to others in an exchange of the slice, headers included.
std::uint64_t sent_bytes(const SliceJob& job, std::uint64_t ranks) {
  if (job.dense) return 2 * (ranks - 1) * job.count() * element_bytes(job.dtype) / ranks;
  const auto parts = whole_parts(job);
  if (job.compressor->traits().aggregation == Aggregation::SparseMerge) {
    std::uint64_t bytes = 0;
    for (const Piece& piece : parts) {
      const Piece alone[] = {piece};
      const bool merges =
          compressors::merges_payloads(bodies_of(*job.compressor, alone), piece.count, ranks);
      bytes += merges ? (ranks - 1) * room_for(*job.compressor, alone)
                      : 2 * (ranks - 1) * piece.count * sizeof(float) / ranks;
    }
    return bytes;
  }
  const std::uint64_t payloads = room_for(*job.compressor, parts);
  if (swaps_payloads(job, static_cast<int>(ranks))) return payloads;
  return (ranks - 1) * (payloads + room_for(*job.reducer, parts)) / ranks;
}

}  // namespace

PeerExchange::PeerExchange(Session& session, std::shared_ptr<Group> group)
    : group_(std::move(group)), peers_(session, group_) {
  peers_.connect();
}

std::unique_ptr<PeerExchange> PeerExchange::open(Session& session,
                                                 const std::shared_ptr<Group>& group,
                                                 bool* is_withheld) {
  if (!session.share_a_host(*group)) return nullptr;
  std::unique_ptr<PeerExchange> exchange;  // the same on all ranks
  const auto make = [&] { exchange.reset(new PeerExchange(session, group)); };
  is_supported(session.engine().logger(), make, is_withheld);
  return exchange;
}

// ---- reductions ----

const gpu::CompressedMethod& PeerExchange::method_of(const SliceJob& job) {
  const auto found = methods_.find(job.compressor.get());
  if (found != methods_.end()) return found->second;
  return methods_.emplace(job.compressor.get(), gpu::CompressedMethod(job.compressor))
      .first->second;
}

std::size_t PeerExchange::workspace_bytes(const SliceJob& job) {
  const gpu::CompressedMethod& method = method_of(job);
  std::size_t most = 0;
  for (const SlicePart& part : job.parts)
    most = std::max(most, method.workspace_bytes(part.count, group_->size(), part.context.columns));
  return most;
}

std::size_t PeerExchange::scratch_bytes(const SliceJob& job) {
  if (!job.dense) return values_bytes(job) + workspace_bytes(job);
  return job.parts.size() > 1 ? job.count() * element_bytes(job.dtype) : 0;
}

/// What a slice can do before its turn's kernels, while those of the turn before run: all memory
/// that these use is there, and elements are in one place.
void PeerExchange::prepare(DeviceSlice& slice) {
  if (slice.job().dense) {
    if (slice.parts().size() > 1) slice.gather();
    return;
  }
  for (const Piece& piece : slice.parts()) slice.input_of(piece);
  slice.values();
  slice.workspace(workspace_bytes(slice.job()));
}

void PeerExchange::deliver(DeviceSlice& slice) {
  if (slice.job().dense) {
    if (slice.parts().size() > 1) slice.scatter();
    return;
  }
  slice.store();
  slice.status().fetch(slice.stream());
}

void PeerExchange::reduce_dense(DeviceSlice& slice) {
  const SliceJob& job = slice.job();
  if (slice.parts().size() == 1) {
    const SlicePart& part = job.parts[0];
    peers_.peers().all_reduce(part.data, part.result, part.count, job.dtype, job.op,
                              slice.stream());
    return;
  }
  std::byte* const elements = slice.elements();
  peers_.peers().all_reduce(elements, elements, slice.count(), job.dtype, job.op, slice.stream());
}

void PeerExchange::reduce_compressed(DeviceSlice& slice) {
  const SliceJob& job = slice.job();
  const gpu::CompressedMethod& method = method_of(job);
  for (const Piece& piece : slice.parts()) {
    gpu::CompressedSlice run;
    run.input = slice.input_of(piece);
    run.output = slice.values_of(piece);
    run.count = piece.count;
    run.context = context_of(piece, static_cast<std::uint32_t>(group_->world()));
    if (method.coder().state_arrays() > 0) run.state = device_state_of(piece.part->state);
    if (method.feeds_back_sums()) run.reducer_state = device_state_of(piece.part->reducer_state);
    run.workspace =
        slice.workspace(method.workspace_bytes(piece.count, group_->size(), piece.columns()));
    run.decoded = &slice.status();
    peers_.compressed().all_reduce(method, run, job.op, slice.stream());
  }
}

Task<bool> PeerExchange::exchange(DeviceSlice& slice, bool declines) {
  Operation& op = slice.operation();
  Task<bool> turn = peers_.turns().take(op, 0, declines);
  const bool has_turn = co_await turn;
  if (!has_turn) co_return false;
  {
    const DeviceSlice::Step step(slice);
    prepare(slice);
    peers_.launch(slice.stream(),
                  [&] { slice.job().dense ? reduce_dense(slice) : reduce_compressed(slice); });
    deliver(slice);
  }
  op.set_stage(Stage::Exchanging);
  op.group().sent_bytes += sent_bytes(slice.job(), static_cast<std::uint64_t>(op.size()));
  Task<> ended = peers_.end_turn(slice);
  co_await ended;
  if (!slice.job().dense)
    if (const Status status = slice.status().status(); !status.is_ok()) throw Error(status);
  op.set_stage(Stage::Decompressed);
  co_return true;
}

}  // namespace tersum::runtime
