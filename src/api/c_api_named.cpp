// C interface: collectives that meet by name.
#include <algorithm>
#include <cstddef>
#include <memory>

#include "src/api/c_api.hpp"
#include "src/session/package_variables.hpp"

struct tersum_named {
  tersum::NamedCalls calls;
};

namespace tersum::c_api {
namespace {

static_assert(TERSUM_NAMED_ALL_REDUCE == static_cast<int>(NamedKind::AllReduce) &&
              TERSUM_NAMED_ADASUM == static_cast<int>(NamedKind::Adasum) &&
              TERSUM_NAMED_ALL_GATHER == static_cast<int>(NamedKind::AllGather) &&
              TERSUM_NAMED_BROADCAST == static_cast<int>(NamedKind::Broadcast) &&
              TERSUM_NAMED_ALL_TO_ALL == static_cast<int>(NamedKind::AllToAll) &&
              TERSUM_NAMED_REDUCE_SCATTER == static_cast<int>(NamedKind::ReduceScatter) &&
              TERSUM_NAMED_BARRIER == static_cast<int>(NamedKind::Barrier));

NamedCall call_of(const tersum_named_call_t& given, std::size_t ranks) {
  const auto& call = sized(given, "call");
  if (call.kind < 0 || call.kind > TERSUM_NAMED_BARRIER)
    throw Error(Code::InvalidArgument, "unknown kind " + std::to_string(call.kind));
  NamedCall result;
  result.name = &required(call.name, "call.name");
  result.kind = static_cast<NamedKind>(call.kind);
  result.op = op_of(call.op);
  result.root = call.root;
  result.pre_scale = call.pre_scale != 0 ? call.pre_scale : 1;
  result.post_scale = call.post_scale != 0 ? call.post_scale : 1;
  result.priority = call.priority;
  if (call.remark != nullptr) result.remark = call.remark;
  if (call.compressor != nullptr) result.compressor = call.compressor;
  if (call.splits != nullptr) result.splits.assign(call.splits, call.splits + ranks);
  for (std::size_t i = 0; i < call.count; ++i) {
    const tersum_named_tensor_t& tensor = (&required(call.tensors, "call.tensors"))[i];
    NamedTensor& added = result.tensors.emplace_back();
    added.input = tensor.input;
    added.output = tensor.output;
    added.dtype = dtype_of(tensor.dtype);
    if (tensor.dimensions > 0)
      added.shape.assign(&required(tensor.shape, "shape"), tensor.shape + tensor.dimensions);
  }
  return result;
}

template <class Call>
int start_named(tersum_named_t* named, tersum_work_t** work, Call&& call) noexcept {
  return guarded([&] {
    auto& result = required(work, "work");
    const NamedCalls& calls = required(named, "named").calls;
    auto handle = std::make_unique<tersum_work>();  // before the call: afterwards nothing may fail
    handle->named = call(calls);
    handle->work = handle->named;
    result = handle.release();
  });
}

const NamedWork& named_work_of(const tersum_work_t* work) {
  const NamedWork& named = required(work, "work").named;
  if (!named.valid())
    throw Error(Code::InvalidArgument, "this work is not that of a named call: it has no result");
  return named;
}

}  // namespace
}  // namespace tersum::c_api

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose

int tersum_named_create(tersum_comm_t* comm, tersum_named_t** named) {
  return guarded([&] {
    auto& result = required(named, "named");
    result = new tersum_named{tersum::NamedCalls(required(comm, "comm").communicator)};
  });
}

int tersum_named_start(tersum_named_t* named, const tersum_named_call_t* call,
                       tersum_work_t** work) {
  return start_named(named, work, [&](const tersum::NamedCalls& calls) {
    return calls.start(call_of(required(call, "call"), static_cast<std::size_t>(calls.size())));
  });
}

int tersum_named_start_on_gpu(tersum_named_t* named, const tersum_named_call_t* call, void* stream,
                              tersum_work_t** work) {
  return start_named(named, work, [&](const tersum::NamedCalls& calls) {
    return calls.start(call_of(required(call, "call"), static_cast<std::size_t>(calls.size())),
                       tersum::Stream{stream});
  });
}

int tersum_named_join(tersum_named_t* named, int everything, tersum_work_t** work) {
  return start_named(named, work,
                     [&](const tersum::NamedCalls& calls) { return calls.join(everything != 0); });
}

int tersum_named_set_match_timeout(tersum_named_t* named, int64_t timeout_ms) {
  return guarded([&] {
    required(named, "named").calls.set_match_timeout(std::chrono::milliseconds(timeout_ms));
  });
}

int tersum_named_result(const tersum_work_t* work, size_t tensor, void** data, size_t* rows) {
  return guarded([&] {
    const tersum::NamedResult& result = named_work_of(work).result();
    if (tensor >= result.data.size())
      throw tersum::Error(tersum::Code::InvalidArgument,
                          "this call has made memory for " + std::to_string(result.data.size()) +
                              " results: there is no number " + std::to_string(tensor));
    required(data, "data") = result.data[tensor].get();
    std::ranges::copy(result.rows[tensor], &required(rows, "rows"));
  });
}

int tersum_named_take_result(const tersum_work_t* work, size_t tensor, void* to, void* stream) {
  return guarded([&] { named_work_of(work).take_result(tensor, to, tersum::Stream{stream}); });
}

int tersum_named_last_joined(const tersum_work_t* work, int* rank) {
  return guarded([&] { required(rank, "rank") = named_work_of(work).result().last_joined; });
}

int tersum_named_sent_bytes(const tersum_named_t* named, uint64_t* bytes) {
  return guarded([&] { required(bytes, "bytes") = required(named, "named").calls.sent_bytes(); });
}

int tersum_comm_warn_of_auto(const tersum_comm_t* comm) {
  return guarded([&] {
    const std::vector<tersum::Gradient> any_gradient(1);
    tersum::warn_of_wrong_variable(required(comm, "comm").communicator, any_gradient, {});
  });
}

int tersum_named_destroy(tersum_named_t* named) {
  delete named;
  return TERSUM_OK;
}
