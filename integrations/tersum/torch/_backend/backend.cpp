#include "backend.hpp"

#include <algorithm>
#include <functional>
#include <limits>
#include <memory>
#include <numeric>
#include <utility>

#include "call.hpp"

namespace tersum::torch {
namespace {

using c10d::OpType;
using Tensors = std::vector<at::Tensor>;

constexpr int kMonitorTag = std::numeric_limits<int>::max();  // of monitoredBarrier()'s messages

const at::Tensor& only(const Tensors& tensors) {
  TORCH_CHECK(tensors.size() == 1, "one tensor is expected, not ", tensors.size());
  return tensors.front();
}

std::size_t elements(const at::Tensor& tensor) {
  return static_cast<std::size_t>(tensor.numel());
}

/// Of a reduction.
Way way_of(const Tensors& tensors, const c10d::ReduceOp& op) {
  return {.through_host = !tensors.empty() && !is_on_gpus(tensors.front().scalar_type(), op)};
}

}  // namespace

// ---- everybody has the same ----

Backend::Ptr Backend::broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) {
  const at::Tensor& tensor = only(tensors);
  Call call(*this, OpType::BROADCAST, "tersum:broadcast", tensors, tensors, options.timeout);
  const at::Tensor data = call.output(tensor, true);
  call.add(tersum_broadcast, data.data_ptr(), data.nbytes(), TERSUM_UINT8,
           static_cast<int>(options.rootRank));
  return call.start();
}

Backend::Ptr Backend::allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) {
  if (only(tensors).is_sparse()) return allreduce_sparse(tensors, options);
  return all_reduce(OpType::ALLREDUCE, {only(tensors)}, options.reduceOp, options.timeout);
}

Backend::Ptr Backend::allreduce_coalesced(Tensors& tensors,
                                          const c10d::AllreduceCoalescedOptions& options) {
  return all_reduce(OpType::ALLREDUCE_COALESCED, tensors, options.reduceOp, options.timeout);
}

Backend::Ptr Backend::all_reduce(OpType type, const Tensors& tensors, const c10d::ReduceOp& op,
                                 std::chrono::milliseconds timeout) {
  Call call(*this, type, "tersum:all_reduce", tensors, tensors, timeout, way_of(tensors, op));
  for (const at::Tensor& tensor : tensors) {
    const at::Tensor data = real(call.output(tensor, true), op);
    call.reduce(tersum_all_reduce, data, data.data_ptr(), elements(data), op);
  }
  return call.start();
}

/// Everybody gets the elements of all, and adds them in the order of ranks. How many these are is
/// asked first: so the call waits for the other ranks.
Backend::Ptr Backend::allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) {
  TORCH_CHECK(options.reduceOp == c10d::ReduceOp::SUM, "sparse tensors are summed, nothing else");
  const at::Tensor tensor = only(tensors), own = tensor.coalesce();
  Call call(*this, OpType::_ALLREDUCE_SPARSE, "tersum:all_reduce", tensors, tensors,
            options.timeout, {.through_host = true});
  const std::int64_t count = own._nnz();
  std::vector<std::int64_t> counts(static_cast<std::size_t>(getSize()));
  check(tersum_all_gather(communicator_, &count, counts.data(), 1, TERSUM_INT64, call.options(),
                          nullptr));
  const auto gather = [&](const at::Tensor& rows) {
    std::vector<std::int64_t> shape = rows.sizes().vec();
    shape[0] = 1;
    const auto row = static_cast<std::size_t>(c10::multiply_integers(shape)) * rows.element_size();
    shape[0] = std::accumulate(counts.begin(), counts.end(), std::int64_t{0});
    const at::Tensor to = at::empty(shape, rows.options().device(at::kCPU));
    std::vector<std::size_t> bytes;
    for (const std::int64_t each : counts) bytes.push_back(static_cast<std::size_t>(each) * row);
    call.add(tersum_all_gather_v, call.input(rows).data_ptr(), to.data_ptr(), bytes.data(),
             TERSUM_UINT8);
    return to;
  };
  const at::Tensor indices = gather(own.indices().t()), values = gather(own.values());
  call.finish([=] {
    write(tensor, at::sparse_coo_tensor(indices.t(), values, tensor.sizes()).coalesce());
  });
  return call.start();
}

Backend::Ptr Backend::reduce(Tensors& tensors, const c10d::ReduceOptions& options) {
  Call call(*this, OpType::REDUCE, "tersum:reduce", tensors, tensors, options.timeout,
            way_of(tensors, options.reduceOp));
  const at::Tensor& tensor = only(tensors);
  const bool is_root = getRank() == options.rootRank;
  const at::Tensor data =
      real(is_root ? call.output(tensor, true) : call.input(tensor), options.reduceOp);
  call.reduce(tersum_reduce, data, is_root ? data.data_ptr() : nullptr, elements(data),
              options.reduceOp, static_cast<int>(options.rootRank));
  return call.start();
}

// ---- gather and scatter ----

Backend::Ptr Backend::_allgather_base(at::Tensor& output, at::Tensor& input,
                                      const c10d::AllgatherOptions& options) {
  TORCH_CHECK(output.numel() == input.numel() * getSize(), "all_gather: the output has room for ",
              output.numel(), " elements, needed are ", input.numel() * getSize());
  Call call(*this, OpType::_ALLGATHER_BASE, "tersum:all_gather", {input}, {output},
            options.timeout);
  const at::Tensor from = call.input(input), to = call.output(output);
  call.add(tersum_all_gather, from.data_ptr(), to.data_ptr(), from.nbytes(), TERSUM_UINT8);
  return call.start();
}

Backend::Ptr Backend::allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                                const c10d::AllgatherOptions& options) {
  return all_gather(OpType::ALLGATHER, outputs, inputs, options);
}

/// Here `outputs` has a list for each rank, not for each input.
Backend::Ptr Backend::allgather_coalesced(std::vector<Tensors>& outputs, Tensors& inputs,
                                          const c10d::AllgatherOptions& options) {
  std::vector<Tensors> turned(inputs.size());
  for (const Tensors& list : outputs) {
    TORCH_CHECK(list.size() == inputs.size(), "all_gather_coalesced: ", inputs.size(),
                " tensors need as many outputs for each rank, not ", list.size());
    for (std::size_t i = 0; i < list.size(); ++i) turned[i].push_back(list[i]);
  }
  return all_gather(OpType::ALLGATHER_COALESCED, turned, inputs, options);
}

Backend::Ptr Backend::all_gather(OpType type, const std::vector<Tensors>& outputs,
                                 const Tensors& inputs, const c10d::AllgatherOptions& options) {
  TORCH_CHECK(outputs.size() == inputs.size(), "all_gather: ", inputs.size(),
              " tensors need as many lists of outputs, not ", outputs.size());
  Tensors results;
  for (const Tensors& list : outputs) results.insert(results.end(), list.begin(), list.end());
  Call call(*this, type, "tersum:all_gather", inputs, results, options.timeout);
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    require_each_rank("all_gather", "outputs", outputs[i]);
    const std::vector<std::size_t> bytes = bytes_of(outputs[i]);
    const at::Tensor from = call.input(inputs[i]);
    TORCH_CHECK(bytes[static_cast<std::size_t>(getRank())] == from.nbytes(),
                "all_gather: this rank's output is not as large as its input");
    call.add(tersum_all_gather_v, from.data_ptr(), call.output(outputs[i]).data_ptr(), bytes.data(),
             TERSUM_UINT8);
  }
  return call.start();
}

void Backend::require_each_rank(const char* call, const char* what, const Tensors& list) const {
  TORCH_CHECK(list.size() == static_cast<std::size_t>(getSize()), call, ": ", getSize(),
              " ranks need as many ", what, ", not ", list.size());
}

Backend::Ptr Backend::allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                                      const c10d::AllgatherOptions& options) {
  Call call(*this, OpType::ALLGATHER_COALESCED, "tersum:all_gather", inputs, outputs,
            options.timeout);
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    const at::Tensor from = call.input(inputs[i]), to = call.output(outputs.at(i));
    TORCH_CHECK(to.nbytes() == from.nbytes() * static_cast<std::size_t>(getSize()),
                "all_gather: the output has ", to.nbytes(), " bytes, needed are ",
                from.nbytes() * static_cast<std::size_t>(getSize()));
    call.add(tersum_all_gather, from.data_ptr(), to.data_ptr(), from.nbytes(), TERSUM_UINT8);
  }
  return call.start();
}

Backend::Ptr Backend::gather(std::vector<Tensors>& outputs, Tensors& inputs,
                             const c10d::GatherOptions& options) {
  const bool is_root = getRank() == options.rootRank;
  const Tensors list = is_root ? outputs.at(0) : Tensors();
  if (is_root) require_each_rank("gather", "outputs", list);
  Call call(*this, OpType::GATHER, "tersum:gather", inputs, list, options.timeout);
  const at::Tensor from = call.input(only(inputs));
  std::vector<std::size_t> sent(static_cast<std::size_t>(getSize())), received = bytes_of(list);
  sent[static_cast<std::size_t>(options.rootRank)] = from.nbytes();
  received.resize(sent.size());
  call.add(tersum_all_to_all_v, from.data_ptr(), sent.data(), call.output(list).data_ptr(),
           received.data(), TERSUM_UINT8);
  return call.start();
}

Backend::Ptr Backend::scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                              const c10d::ScatterOptions& options) {
  const bool is_root = getRank() == options.rootRank;
  const Tensors list = is_root ? inputs.at(0) : Tensors();
  if (is_root) require_each_rank("scatter", "inputs", list);
  Call call(*this, OpType::SCATTER, "tersum:scatter", list, outputs, options.timeout);
  const at::Tensor to = call.output(only(outputs)), from = call.input(list);
  std::vector<std::size_t> sent = bytes_of(list), received(static_cast<std::size_t>(getSize()));
  sent.resize(received.size());
  received[static_cast<std::size_t>(options.rootRank)] = to.nbytes();
  call.add(tersum_all_to_all_v, from.data_ptr(), sent.data(), to.data_ptr(), received.data(),
           TERSUM_UINT8);
  return call.start();
}

// ---- reduce and scatter ----

Backend::Ptr Backend::_reduce_scatter_base(at::Tensor& output, at::Tensor& input,
                                           const c10d::ReduceScatterOptions& options) {
  return reduce_scatter(OpType::_REDUCE_SCATTER_BASE, {output}, {input}, options);
}

Backend::Ptr Backend::reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs,
                                                      const c10d::ReduceScatterOptions& options) {
  return reduce_scatter(OpType::_REDUCE_SCATTER_BASE, outputs, inputs, options);
}

Backend::Ptr Backend::reduce_scatter(OpType type, const Tensors& outputs, const Tensors& inputs,
                                     const c10d::ReduceScatterOptions& options) {
  Call call(*this, type, "tersum:reduce_scatter", inputs, outputs, options.timeout,
            way_of(inputs, options.reduceOp));
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    const at::Tensor from = real(call.input(inputs[i]), options.reduceOp);
    const at::Tensor to = real(call.output(outputs.at(i)), options.reduceOp);
    TORCH_CHECK(from.numel() == to.numel() * getSize(), "reduce_scatter: the input has ",
                from.numel(), " elements, needed are ", to.numel() * getSize());
    call.reduce(tersum_reduce_scatter, from, to.data_ptr(), elements(to), options.reduceOp);
  }
  return call.start();
}

Backend::Ptr Backend::reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                                     const c10d::ReduceScatterOptions& options) {
  const Tensors& list = inputs.at(0);
  require_each_rank("reduce_scatter", "inputs", list);
  std::vector<std::size_t> counts = bytes_of(list);
  const bool is_even = std::ranges::adjacent_find(counts, std::not_equal_to()) == counts.end();
  Way way = way_of(list, options.reduceOp);
  way.through_host = way.through_host || !is_even;
  Call call(*this, OpType::REDUCE_SCATTER, "tersum:reduce_scatter", list, outputs, options.timeout,
            way);
  const at::Tensor to = real(call.output(only(outputs)), options.reduceOp);
  const at::Tensor from = call.input(list).view(to.scalar_type());
  TORCH_CHECK(counts[static_cast<std::size_t>(getRank())] == to.nbytes(),
              "reduce_scatter: this rank's output is not as large as its input");
  for (std::size_t& count : counts) count /= to.element_size();
  if (is_even)
    call.reduce(tersum_reduce_scatter, from, to.data_ptr(), elements(to), options.reduceOp);
  else
    call.reduce(tersum_reduce_scatter_v, from, to.data_ptr(), counts.data(), options.reduceOp);
  return call.start();
}

// ---- everybody to everybody ----

Backend::Ptr Backend::alltoall_base(at::Tensor& output, at::Tensor& input,
                                    std::vector<std::int64_t>& output_splits,
                                    std::vector<std::int64_t>& input_splits,
                                    const c10d::AllToAllOptions& options) {
  Call call(*this, OpType::ALLTOALL_BASE, "tersum:all_to_all", {input}, {output}, options.timeout);
  const auto counts = [&](const at::Tensor& tensor, const std::vector<std::int64_t>& splits) {
    const auto ranks = static_cast<std::size_t>(getSize());
    const std::int64_t rows = tensor.dim() == 0 ? 1 : tensor.size(0);
    std::vector<std::size_t> bytes(ranks, tensor.nbytes() / ranks);
    if (splits.empty()) {
      TORCH_CHECK(rows % getSize() == 0, "all_to_all: ", rows, " rows cannot be shared by ",
                  getSize(), " ranks: give split sizes");
      return bytes;
    }
    TORCH_CHECK(splits.size() == ranks &&
                    std::accumulate(splits.begin(), splits.end(), std::int64_t{0}) == rows,
                "all_to_all: split sizes must be one a rank, and ", rows, " in all");
    for (std::size_t r = 0; r < ranks; ++r)
      bytes[r] = rows == 0 ? 0
                           : tensor.nbytes() / static_cast<std::size_t>(rows) *
                                 static_cast<std::size_t>(splits[r]);
    return bytes;
  };
  const auto sent = counts(input, input_splits), received = counts(output, output_splits);
  const at::Tensor from = call.input(input), to = call.output(output);
  call.add(tersum_all_to_all_v, from.data_ptr(), sent.data(), to.data_ptr(), received.data(),
           TERSUM_UINT8);
  return call.start();
}

Backend::Ptr Backend::alltoall(Tensors& outputs, Tensors& inputs,
                               const c10d::AllToAllOptions& options) {
  require_each_rank("all_to_all", "inputs", inputs);
  require_each_rank("all_to_all", "outputs", outputs);
  Call call(*this, OpType::ALLTOALL, "tersum:all_to_all", inputs, outputs, options.timeout);
  const auto sent = bytes_of(inputs), received = bytes_of(outputs);
  call.add(tersum_all_to_all_v, call.input(inputs).data_ptr(), sent.data(),
           call.output(outputs).data_ptr(), received.data(), TERSUM_UINT8);
  return call.start();
}

// ---- pairs ----

Backend::Ptr Backend::send(Tensors& tensors, int peer, int tag) {
  if (Ptr held = hold_for_batch(only(tensors), peer, tag, true)) return held;
  Call call(*this, OpType::SEND, "tersum:send", tensors, {}, c10d::kUnsetTimeout, {peer, tag});
  const at::Tensor data = call.input(only(tensors));
  call.add(tersum_send, data.data_ptr(), data.nbytes(), TERSUM_UINT8, peer);
  return call.start();
}

Backend::Ptr Backend::recv(Tensors& tensors, int peer, int tag) {
  if (Ptr held = hold_for_batch(only(tensors), peer, tag, false)) return held;
  const bool any = peer == TERSUM_ANY_RANK;
  Call call(*this, any ? OpType::RECVANYSOURCE : OpType::RECV,
            any ? "tersum:recvAnySource" : "tersum:recv", tensors, tensors, c10d::kUnsetTimeout,
            {peer, tag});
  // Filling a copy loads its kernel now. Behind the receive, that would block the host until it ends.
  const at::Tensor data = call.output(only(tensors), !only(tensors).is_cpu());
  call.add(tersum_receive, data.data_ptr(), data.nbytes(), TERSUM_UINT8, peer);
  return call.start();
}

Backend::Ptr Backend::recvAnysource(Tensors& tensors, int tag) {
  return recv(tensors, TERSUM_ANY_RANK, tag);
}

Backend::Ptr Backend::barrier(const c10d::BarrierOptions& options) {
  Call call(*this, OpType::BARRIER, "tersum:barrier", {}, {}, options.timeout);
  call.add(tersum_barrier);
  return call.start();
}

/// Rank 0 hears of all others, then they hear of it. Errors begin like those of Gloo, for which
/// programs may look.
void Backend::monitoredBarrier(const c10d::BarrierOptions& options, bool all_ranks) {
  const std::string rank = "Rank " + std::to_string(getRank());
  const auto timeout = options.timeout.count() < 0 ? options_->timeout : options.timeout;
  const std::string limit = std::to_string(timeout.count()) + " ms";
  if (timeout.count() == 0)
    C10_THROW_ERROR(DistBackendError, rank + " timed out in monitoredBarrier after " + limit);
  tersum_call_options_t call = TERSUM_CALL_OPTIONS_INIT;
  call.timeout_ms = timeout.count();
  call.tag = kMonitorTag;
  char word = 0;
  if (getRank() != 0) {
    if (tersum_send(communicator_, &word, 1, TERSUM_UINT8, 0, &call, nullptr) != TERSUM_OK ||
        tersum_receive(communicator_, &word, 1, TERSUM_UINT8, 0, &call, nullptr) != TERSUM_OK)
      C10_THROW_ERROR(DistBackendError,
                      rank +
                          " successfully reached monitoredBarrier, but received errors while "
                          "waiting for send/recv from rank 0: " +
                          tersum_last_error());
    return;
  }
  std::vector<char> words(static_cast<std::size_t>(getSize()));
  std::vector<tersum_work_t*> works(words.size());
  for (std::size_t r = 1; r < works.size(); ++r)
    check(tersum_receive(communicator_, &words[r], 1, TERSUM_UINT8, static_cast<int>(r), &call,
                         &works[r]));
  std::string late, reason;
  for (std::size_t r = 1; r < works.size(); ++r) {
    const bool came = tersum_work_wait(works[r], -1, nullptr) == TERSUM_OK;
    if (!came && reason.empty()) reason = tersum_last_error();
    if (!came && (late.empty() || all_ranks))
      late += (late.empty() ? "" : ", ") + std::to_string(r);
    tersum_work_free(works[r]);
  }
  if (!late.empty())
    C10_THROW_ERROR(DistBackendError, (all_ranks ? "Ranks " : "Rank ") + late +
                                          " failed to pass monitoredBarrier in " + limit + ": " +
                                          reason);
  for (int r = 1; r < getSize(); ++r)
    check(tersum_send(communicator_, &word, 1, TERSUM_UINT8, r, &call, nullptr));
}

}  // namespace tersum::torch
