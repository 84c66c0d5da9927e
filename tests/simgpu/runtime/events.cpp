// Events: marks in streams, or in graphs that are being captured.
#include <chrono>

#include "graphs.hpp"
#include "ledger/ledger.hpp"
#include "streams.hpp"

using namespace simgpu;

namespace {

using Clock = std::chrono::steady_clock;

struct Event {
  int device = 0;
  std::shared_ptr<Clock::time_point> time;  // null: it keeps none
  Mark mark;
  unsigned long long capture = 0;  // the number of the capture that it was last recorded in
  std::vector<cudaGraphNode_t> dependencies;
};

Event& event_of(cudaEvent_t handle) {
  if (handle == nullptr) die("an event does not exist");
  return *reinterpret_cast<Event*>(handle);
}

}  // namespace

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* handle, unsigned flags) {
  const Lock lock = enter(current_device(), CallKind::Allocating);
  auto* const event = new Event;
  event->device = current_device();
  if ((flags & cudaEventDisableTiming) == 0) event->time = std::make_shared<Clock::time_point>();
  *handle = reinterpret_cast<cudaEvent_t>(event);
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t handle) {
  use_current_context();
  const Lock lock = enter(event_of(handle).device);
  delete &event_of(handle);
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t handle, cudaStream_t stream) {
  StreamCall call(stream);
  Event& event = event_of(handle);
  if (call.stream.device != event.device) return result(cudaErrorInvalidResourceHandle);
  if (event.time && call.stream.capture == nullptr)
    enqueue(call.lock, call.stream, {[time = event.time] { *time = Clock::now(); }, false});
  event.mark = end_of(call.lock, call.stream);
  event.capture = number_of(call.stream.capture);
  event.dependencies = call.stream.dependencies;
  return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t handle) {
  const Lock lock = enter(event_of(handle).device);
  Graph* const graph = running_capture(lock, event_of(handle).capture);
  if (const cudaError_t error = check_no_capture(lock, __func__, graph)) return error;
  return event_of(handle).mark.is_reached() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t handle) {
  Lock lock = enter(event_of(handle).device);
  Graph* const graph = running_capture(lock, event_of(handle).capture);
  if (const cudaError_t error = check_no_capture(lock, __func__, graph)) return error;
  count_wait();
  await(lock, Mark(event_of(handle).mark));  // a copy: the event may be recorded again meanwhile
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t from, cudaEvent_t to) {
  const Event &first = event_of(from), &second = event_of(to);
  const Lock lock = enter(first.device);
  if (!first.time || !second.time) return result(cudaErrorInvalidResourceHandle);
  if (!first.mark.is_reached() || !second.mark.is_reached()) return cudaErrorNotReady;
  *milliseconds = std::chrono::duration<float, std::milli>(*second.time - *first.time).count();
  return cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t handle, unsigned) {
  StreamCall call(stream);
  const Event& event = event_of(handle);
  if (Graph* const graph = running_capture(call.lock, event.capture)) {
    join_capture(call.stream, *graph, event.dependencies);
    return cudaSuccess;
  }
  if (call.stream.capture != nullptr) {
    invalidate(*call.stream.capture, "a wait for an event from outside of it");
    return result(cudaErrorStreamCaptureIsolation);
  }
  enqueue_wait(call.lock, call.stream, event.mark);
  return cudaSuccess;
}
