#include "streams.hpp"

#include <pthread.h>
#include <signal.h>

#include <map>
#include <thread>
#include <utility>

#include "graphs.hpp"
#include "ledger/ledger.hpp"
#include "traps/old_driver.hpp"

namespace simgpu {
namespace {

constexpr std::size_t kStreamCapacity = 1020;  // measured on an H200

/// By their handles. A destroyed stream stays until its operations have ended.
std::map<const void*, std::shared_ptr<Stream>>& streams() {
  static auto& all = *new std::map<const void*, std::shared_ptr<Stream>>;
  return all;
}

void leave_queue(Stream& stream) {
  if (stream.queue == nullptr) return;
  stream.queue->pop_front();
  if (!stream.queue->empty()) stream.queue->front()->may_run.notify_one();
}

/// The thread of a stream.
void serve(const std::shared_ptr<Stream>& owner) {
  sigset_t signals;  // those of the program are not for a GPU
  sigfillset(&signals);
  for (const int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGABRT}) sigdelset(&signals, fault);
  pthread_sigmask(SIG_SETMASK, &signals, nullptr);
  pthread_setname_np(pthread_self(), "simgpu stream");

  Stream& stream = *owner;
  Lock lock(state().mutex);
  for (;;) {
    stream.may_run.wait(lock, [&] {
      if (stream.operations.empty()) return stream.is_destroyed;
      return stream.queue == nullptr || stream.queue->front() == &stream;
    });
    if (stream.operations.empty()) break;
    Operation operation = std::move(stream.operations.front());
    stream.operations.pop_front();
    if (!operation.is_wait) leave_queue(stream);
    lock.unlock();
    allow_access(kAllDevices);
    std::exchange(operation.body, nullptr)();
    lock.lock();
    if (operation.is_wait) leave_queue(stream);
    ++stream.ended;
    stream.has_advanced.notify_all();
  }
  streams().erase(&stream);
}

/// A stream that gets something to do takes a free hardware queue, or else the next one in turn.
void choose_queue(Stream& stream) {
  Device& device = state().devices[stream.device];
  if (device.queues.empty()) return;
  for (std::size_t tried = 0; tried <= device.queues.size(); ++tried) {
    stream.queue = &device.queues[device.next_queue++ % device.queues.size()];
    if (stream.queue->empty()) return;
  }
}

bool is_implicit(cudaStream_t handle) {
  return handle == nullptr || handle == cudaStreamLegacy || handle == cudaStreamPerThread;
}

Stream& find_stream(const Lock& lock, cudaStream_t handle) {
  if (is_implicit(handle)) {
    thread_local std::array<Stream*, kMostDevices> per_thread{};
    const int device = current_device();
    if (handle == cudaStreamPerThread) {
      if (per_thread[device] == nullptr) per_thread[device] = make_stream(lock, device).get();
      return *per_thread[device];
    }
    std::shared_ptr<Stream>& stream = state().devices[device].default_stream;
    if (!stream) stream = make_stream(lock, device);
    return *stream;
  }
  const auto found = streams().find(handle);
  if (found == streams().end() || found->second->is_destroyed) die("a stream does not exist");
  return *found->second;
}

}  // namespace

int device_of(cudaStream_t handle) {
  if (is_implicit(handle)) return current_device();
  const Lock lock(state().mutex);
  return find_stream(lock, handle).device;
}

StreamCall::StreamCall(cudaStream_t handle)
    : lock(enter(device_of(handle))), stream(find_stream(lock, handle)) {}

std::shared_ptr<Stream> make_stream(const Lock&, int device) {
  static unsigned long long made = 0;
  auto stream = std::make_shared<Stream>();
  stream->device = device;
  stream->id = ++made;
  streams()[stream.get()] = stream;
  return stream;
}

void destroy_stream(const Lock&, Stream& stream) {
  stream.is_destroyed = true;
  stream.may_run.notify_one();
  if (!stream.has_thread) streams().erase(&stream);
}

Mark enqueue(Lock& lock, Stream& stream, Operation operation) {
  if (stream.capture != nullptr) {
    capture(stream, std::move(operation));
    return {};
  }
  if (stream.operations.size() >= kStreamCapacity) {
    const Obstruction blocked(state().devices[stream.device].blocked_threads);
    stream.has_advanced.wait(lock, [&] { return stream.operations.size() < kStreamCapacity; });
  }
  if (stream.ended == stream.launched) choose_queue(stream);
  if (stream.queue != nullptr) stream.queue->push_back(&stream);
  stream.operations.push_back(std::move(operation));
  if (!std::exchange(stream.has_thread, true))
    std::thread(serve, stream.shared_from_this()).detach();
  stream.may_run.notify_one();
  return {stream.shared_from_this(), ++stream.launched};
}

Mark end_of(const Lock&, Stream& stream) {
  return {stream.shared_from_this(), stream.launched};
}

void enqueue_wait(Lock& lock, Stream& stream, const Mark& mark) {
  if (mark.is_reached()) return;
  const auto wait = [mark] {
    Lock own(state().mutex);
    await(own, mark);
  };
  enqueue(lock, stream, {wait, true});
}

void await(Lock& lock, const Mark& mark) {
  if (mark.stream) mark.stream->has_advanced.wait(lock, [&] { return mark.is_reached(); });
}

void await_device(Lock& lock, int device) {
  count_wait();
  std::vector<Mark> marks;
  for (const auto& [handle, stream] : streams())
    if (stream->device == device) marks.push_back(end_of(lock, *stream));
  for (const Mark& mark : marks) await(lock, mark);
}

}  // namespace simgpu

using namespace simgpu;

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int) {
  if (flags != cudaStreamNonBlocking) die("only streams with cudaStreamNonBlocking are simulated");
  const Lock lock = enter(current_device(), CallKind::Allocating);
  *stream = reinterpret_cast<cudaStream_t>(make_stream(lock, current_device()).get());
  return cudaSuccess;
}

cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  use_current_context();
  const StreamCall call(stream);
  destroy_stream(call.lock, call.stream);
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  use_current_context();
  StreamCall call(stream);
  if (const cudaError_t error = check_no_capture(call.lock, __func__, call.stream.capture))
    return error;
  count_wait();
  await(call.lock, end_of(call.lock, call.stream));
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  const StreamCall call(stream);
  if (const cudaError_t error = check_no_capture(call.lock, __func__, call.stream.capture))
    return error;
  return end_of(call.lock, call.stream).is_reached() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamGetDevice(cudaStream_t stream, int* device) {
  if (driver_lacks(__func__)) return result(cudaErrorCallRequiresNewerDriver);
  *device = device_of(stream);
  return cudaSuccess;
}

cudaError_t cudaStreamGetId(cudaStream_t stream, unsigned long long* id) {
  *id = StreamCall(stream).stream.id;
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  Lock lock = enter(current_device());
  if (const cudaError_t error = check_no_capture(lock, __func__)) return error;
  await_device(lock, current_device());
  return cudaSuccess;
}
