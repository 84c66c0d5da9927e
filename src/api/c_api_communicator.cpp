// C interface: communicators, collectives, work.
#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>

#include "src/api/c_api.hpp"
#include "src/engine/stream_wait.hpp"
#include "src/session/session.hpp"

namespace tersum::c_api {
namespace {

CallOptions options_of(const tersum_call_options_t* options) {
  CallOptions result;
  if (options == nullptr) return result;
  const auto& given = sized(*options, "options");
  const auto scale_of = [](double scale) { return scale != 0 ? scale : 1; };  // a struct of zeros
  result.pre_scale = scale_of(given.pre_scale);
  result.post_scale = scale_of(given.post_scale);
  result.timeout = std::chrono::milliseconds(given.timeout_ms);
  result.stream.handle = given.stream;
  result.stream_ordered = given.stream_ordered != 0;
  result.tag = given.tag;
  result.may_spoil = given.may_spoil != 0;
  result.detached = given.detached != 0;
  if (given.compressor != nullptr) result.compressor = given.compressor;
  return result;
}

/// Makes a call that returns a Work: hands the work over, or waits for it.
template <class Call>
int start(tersum_comm_t* comm, const tersum_call_options_t* options, tersum_work_t** work,
          Call&& call) noexcept {
  return guarded([&] {
    auto& communicator = required(comm, "comm").communicator;
    const CallOptions call_options = options_of(options);
    if (work == nullptr) return call(communicator, call_options).wait();
    auto handle = std::make_unique<tersum_work>();  // before the call: afterwards nothing may fail
    handle->work = call(communicator, call_options);
    *work = handle.release();
  });
}

std::function<void(const Status&)> callback_of(void (*callback)(void*, int, const char*),
                                               void* context) {
  required(callback, "callback");
  return [callback, context](const Status& status) {
    callback(context, static_cast<int>(status.code()),
             status.is_ok() ? "" : status.to_string().c_str());
  };
}

/// One count for each rank.
std::span<const std::size_t> counts_of(const std::size_t* counts, const Communicator& communicator,
                                       const char* name) {
  return {&required(counts, name), static_cast<std::size_t>(communicator.size())};
}

}  // namespace
}  // namespace tersum::c_api

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose
using tersum::CallOptions;
using tersum::Communicator;

int tersum_ticket_create(const tersum_config_t* config, char ticket[TERSUM_TICKET_BYTES]) {
  return guarded([&] {
    const std::string text =
        tersum::make_ticket(config != nullptr ? tersum::config_from(config->settings)
                                              : tersum::Config::from_environment());
    std::memcpy(&required(ticket, "ticket"), text.c_str(), text.size() + 1);
  });
}

int tersum_connect(const tersum_config_t* config, tersum_comm_t** comm) {
  return guarded([&] {
    auto& result = required(comm, "comm");
    result = new tersum_comm{Communicator::connect(config != nullptr
                                                       ? tersum::config_from(config->settings)
                                                       : tersum::Config::from_environment())};
  });
}

int tersum_comm_rank(const tersum_comm_t* comm, int* rank) {
  return guarded([&] { required(rank, "rank") = required(comm, "comm").communicator.rank(); });
}

int tersum_comm_size(const tersum_comm_t* comm, int* size) {
  return guarded([&] { required(size, "size") = required(comm, "comm").communicator.size(); });
}

int tersum_comm_world_rank(const tersum_comm_t* comm, int rank, int* world_rank) {
  return guarded([&] {
    required(world_rank, "world_rank") = required(comm, "comm").communicator.world_rank(rank);
  });
}

int tersum_comm_split(tersum_comm_t* comm, int color, int key, tersum_comm_t** group) {
  return guarded([&] {
    auto& result = required(group, "group");
    auto& communicator = required(comm, "comm").communicator;
    auto handle = std::make_unique<tersum_comm>();
    handle->communicator = communicator.split(color, key);
    result = handle->communicator.valid() ? handle.release() : nullptr;
  });
}

int tersum_comm_create_group(tersum_comm_t* comm, const int* ranks, size_t count,
                             const tersum_call_options_t* options, tersum_comm_t** group) {
  return guarded([&] {
    auto& result = required(group, "group");
    auto& communicator = required(comm, "comm").communicator;
    auto handle = std::make_unique<tersum_comm>();
    handle->communicator =
        communicator.create_group({&required(ranks, "ranks"), count}, options_of(options));
    result = handle.release();
  });
}

int tersum_comm_abort(tersum_comm_t* comm, const char* reason) {
  return guarded([&] { required(comm, "comm").communicator.abort(&required(reason, "reason")); });
}

int tersum_comm_set_timeout(tersum_comm_t* comm, int64_t timeout_ms) {
  return guarded([&] {
    required(comm, "comm").communicator.set_timeout(std::chrono::milliseconds(timeout_ms));
  });
}

int tersum_comm_lead_timeouts(tersum_comm_t* comm, int64_t timeout_ms) {
  return guarded([&] {
    tersum::Communicator& communicator = required(comm, "comm").communicator;
    communicator.set_timeout(std::chrono::milliseconds(timeout_ms));
    communicator.state()->group->leads_timeouts = true;
    const tersum::Session& session = *communicator.state()->session;
    const auto heartbeats = tersum::setting_value(session.config(), "TERSUM_HEARTBEAT_TIMEOUT_MS");
    if (heartbeats.origin == "environment" || !session.usable()) return;
    session.engine().submit(tersum::runtime::make_command(
        [engine = &session.engine()] { engine->follow_group_timeouts(); }));
  });
}

int tersum_comm_status(const tersum_comm_t* comm) {
  int code = TERSUM_OK;
  const int failed =
      guarded([&] { code = remember(required(comm, "comm").communicator.status()); });
  return failed != TERSUM_OK ? failed : code;
}

int tersum_comm_watch(const tersum_comm_t* comm, tersum_work_t** work) {
  return guarded([&] {
    const tersum::Session& session = *required(comm, "comm").communicator.state()->session;
    session.require_usable();
    auto& result = required(work, "work");
    result = new tersum_work{tersum::Work(session.engine().alarm()), {}};
  });
}

int tersum_comm_share_device(tersum_comm_t* comm) {
  return guarded([&] { required(comm, "comm").communicator.share_device(); });
}

int tersum_comm_leave_in_background(tersum_comm_t* comm) {
  return guarded(
      [&] { required(comm, "comm").communicator.state()->session->leave_in_background(); });
}

int tersum_comm_sent_bytes(const tersum_comm_t* comm, uint64_t* bytes) {
  return guarded(
      [&] { required(bytes, "bytes") = required(comm, "comm").communicator.sent_bytes(); });
}

int tersum_comm_destroy(tersum_comm_t* comm) {
  delete comm;
  return TERSUM_OK;
}

int tersum_all_reduce(tersum_comm_t* comm, const void* input, void* output, size_t count,
                      tersum_dtype_t dtype, tersum_op_t op, const tersum_call_options_t* options,
                      tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.all_reduce(input, output, count, dtype_of(dtype), op_of(op), call);
  });
}

int tersum_reduce_scatter(tersum_comm_t* comm, const void* input, void* output, size_t count,
                          tersum_dtype_t dtype, tersum_op_t op,
                          const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.reduce_scatter(input, output, count, dtype_of(dtype), op_of(op), call);
  });
}

int tersum_reduce_scatter_v(tersum_comm_t* comm, const void* input, void* output,
                            const size_t* counts, tersum_dtype_t dtype, tersum_op_t op,
                            const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.reduce_scatter_v(input, output, counts_of(counts, group, "counts"),
                                  dtype_of(dtype), op_of(op), call);
  });
}

int tersum_all_gather(tersum_comm_t* comm, const void* input, void* output, size_t count,
                      tersum_dtype_t dtype, const tersum_call_options_t* options,
                      tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.all_gather(input, output, count, dtype_of(dtype), call);
  });
}

int tersum_all_gather_v(tersum_comm_t* comm, const void* input, void* output, const size_t* counts,
                        tersum_dtype_t dtype, const tersum_call_options_t* options,
                        tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.all_gather_v(input, output, counts_of(counts, group, "counts"), dtype_of(dtype),
                              call);
  });
}

int tersum_broadcast(tersum_comm_t* comm, void* data, size_t count, tersum_dtype_t dtype, int root,
                     const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.broadcast(data, count, dtype_of(dtype), root, call);
  });
}

int tersum_reduce(tersum_comm_t* comm, const void* input, void* output, size_t count,
                  tersum_dtype_t dtype, tersum_op_t op, int root,
                  const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.reduce(input, output, count, dtype_of(dtype), op_of(op), root, call);
  });
}

int tersum_all_to_all(tersum_comm_t* comm, const void* input, void* output, size_t count,
                      tersum_dtype_t dtype, const tersum_call_options_t* options,
                      tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.all_to_all(input, output, count, dtype_of(dtype), call);
  });
}

int tersum_all_to_all_v(tersum_comm_t* comm, const void* input, const size_t* send_counts,
                        void* output, const size_t* receive_counts, tersum_dtype_t dtype,
                        const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.all_to_all_v(input, counts_of(send_counts, group, "send_counts"), output,
                              counts_of(receive_counts, group, "receive_counts"), dtype_of(dtype),
                              call);
  });
}

int tersum_compressed_bytes(const char* compressor, size_t count, tersum_dtype_t dtype,
                            size_t* bytes) {
  return guarded([&] {
    required(bytes, "bytes") =
        tersum::compressed_bytes(compressor != nullptr ? compressor : "", count, dtype_of(dtype));
  });
}

int tersum_send(tersum_comm_t* comm, const void* data, size_t count, tersum_dtype_t dtype, int peer,
                const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.send(data, count, dtype_of(dtype), peer, call);
  });
}

int tersum_receive(tersum_comm_t* comm, void* data, size_t count, tersum_dtype_t dtype, int peer,
                   const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    return group.receive(data, count, dtype_of(dtype), peer, call);
  });
}

int tersum_send_receive(tersum_comm_t* comm, const tersum_message_t* messages, size_t count,
                        const tersum_call_options_t* options, tersum_work_t** work) {
  return start(comm, options, work, [&](Communicator& group, const CallOptions& call) {
    std::vector<tersum::Message> list;
    for (std::size_t i = 0; i < count; ++i) {
      const tersum_message_t& message = (&required(messages, "messages"))[i];
      list.push_back({message.data, message.count, dtype_of(message.dtype), message.peer,
                      message.sending != 0});
    }
    return group.send_receive(list, call);
  });
}

int tersum_barrier(tersum_comm_t* comm, const tersum_call_options_t* options,
                   tersum_work_t** work) {
  return start(comm, options, work,
               [&](Communicator& group, const CallOptions& call) { return group.barrier(call); });
}

int tersum_work_done(const tersum_work_t* work, int* done) {
  return guarded([&] { required(done, "done") = required(work, "work").work.done() ? 1 : 0; });
}

int tersum_work_wait(const tersum_work_t* work, int64_t timeout_ms, int* done) {
  return guarded([&] {
    const auto& operation = required(work, "work").work;
    if (timeout_ms >= 0) required(done, "done");
    bool ended = true;
    try {
      // A day is as good as any longer time, and does not overflow in nanoseconds.
      constexpr std::int64_t kLongest = 86'400'000;
      if (timeout_ms >= 0)
        ended = operation.wait(std::chrono::milliseconds(std::min(timeout_ms, kLongest)));
      else
        operation.wait();
    } catch (...) {
      ended = operation.done();
      if (done != nullptr) *done = ended ? 1 : 0;
      if (!ended) throw;
      operation.wait();  // its own outcome
    }
    if (done != nullptr) *done = ended ? 1 : 0;
  });
}

int tersum_work_wait_on(const tersum_work_t* work, void* stream) {
  return guarded([&] { required(work, "work").work.wait_on(tersum::Stream{stream}); });
}

int tersum_work_guard(const tersum_work_t* work, void* stream,
                      void (*callback)(void* context, int code, const char* message),
                      void* context) {
  return guarded([&] {
    required(work, "work").work.guard(tersum::Stream{stream}, callback_of(callback, context));
  });
}

int tersum_stream_create(void** stream) {
  return guarded([&] {
    auto& result = required(stream, "stream");
    result = tersum::runtime::create_stream().handle;
  });
}

int tersum_has_nvlink(int device, int other, int* answer) {
  return guarded([&] {
    auto& result = required(answer, "answer");
    result = tersum::runtime::has_nvlink(device, other) ? 1 : 0;
  });
}

int tersum_work_status(const tersum_work_t* work) {
  int code = TERSUM_OK;
  const int failed = guarded([&] { code = remember(required(work, "work").work.status()); });
  return failed != TERSUM_OK ? failed : code;
}

int tersum_work_on_complete(const tersum_work_t* work,
                            void (*callback)(void* context, int code, const char* message),
                            void* context) {
  return guarded([&] { required(work, "work").work.on_complete(callback_of(callback, context)); });
}

int tersum_work_then(const tersum_work_t* work,
                     void (*callback)(void* context, int code, const char* message),
                     void* context) {
  return guarded([&] { required(work, "work").work.then(callback_of(callback, context)); });
}

int tersum_finish_callbacks(int64_t timeout_ms) {
  return guarded([&] {
    if (!tersum::finish_callbacks(std::chrono::milliseconds(timeout_ms)))
      throw tersum::Error(tersum::Code::Timeout,
                          "callbacks still run after " + std::to_string(timeout_ms) + " ms");
  });
}

int tersum_work_source(const tersum_work_t* work, int* rank) {
  return guarded([&] { required(rank, "rank") = required(work, "work").work.source(); });
}

int tersum_work_stage(const tersum_work_t* work, tersum_stage_t* stage) {
  return guarded(
      [&] { required(stage, "stage") = static_cast<int>(required(work, "work").work.stage()); });
}

int tersum_work_free(tersum_work_t* work) {
  delete work;
  return TERSUM_OK;
}
