#include "state.hpp"

#include <pthread.h>
#include <sys/mman.h>

#include <algorithm>
#include <boost/stacktrace.hpp>
#include <cstdio>
#include <utility>

namespace simgpu {
namespace {

std::atomic<State*> instance = nullptr;
bool is_bad_fork = false;
thread_local int current = 0;
thread_local cudaError_t last_error = cudaSuccess;

/// As with CUDA, a child can use GPUs only if its parent has not. It reads the settings anew.
void after_fork() {
  const State* const inherited = instance.exchange(nullptr);
  if (inherited == nullptr) return;
  const auto is_used = [](const Device& device) { return device.has_context.load(); };
  is_bad_fork = is_bad_fork || std::ranges::any_of(inherited->devices, is_used);
}

[[maybe_unused]] const int fork_handler = pthread_atfork(nullptr, nullptr, after_fork);

void log_context(int device) {
  const std::string calls = boost::stacktrace::to_string(boost::stacktrace::stacktrace());
  std::fprintf(stderr, "simgpu: a context is made on GPU %d by\n%s", device, calls.c_str());
}

/// Under the mutex.
void make_context(int number) {
  Device& device = state().devices[number];
  if (setting("SIMGPU_LOG_CONTEXTS", 0) != 0) log_context(number);
  if (is_bad_fork) die("a forked process uses a GPU that its parent has used");
  if (settings().protect) device.protection_key = pkey_alloc(0, PKEY_DISABLE_ACCESS);
  device.queues.resize(settings().queues);
  device.has_context = true;
}

/// Why no device can be used.
cudaError_t start_up_error() {
  if (is_bad_fork) return cudaErrorInitializationError;
  // As the runtime of CUDA 12.9 in the wheel, whatever the headers are.
  if (settings().driver_version < 12000) return cudaErrorInsufficientDriver;
  return settings().devices == 0 ? cudaErrorNoDevice : cudaSuccess;
}

}  // namespace

State& state() {
  State* known = instance.load(std::memory_order_acquire);
  if (known != nullptr) return *known;
  auto made = std::make_unique<State>();
  return instance.compare_exchange_strong(known, made.get()) ? *made.release() : *known;
}

int current_device() {
  return current;
}

void set_current_device(int device) {
  current = device;
}

Lock enter(int number, CallKind kind) {
  Lock lock(state().mutex);
  Device& device = state().devices.at(number);
  if (!device.has_context) make_context(number);
  state().gate_opened.wait(lock, [&] {
    return device.loading_threads == 0 &&
           (kind == CallKind::Ordinary || device.blocked_threads == 0);
  });
  return lock;
}

void use_current_context() {
  const Lock lock(state().mutex);
  if (!is_bad_fork && !state().devices[current].has_context) make_context(current);
}

cudaError_t result(cudaError_t code) {
  if (code != cudaSuccess) last_error = code;
  return code;
}

void allow_access(unsigned devices) {
  for (int number = 0; number < settings().devices; ++number) {
    const int key = state().devices[number].protection_key;
    if (key >= 0) pkey_set(key, (devices >> number & 1) != 0 ? 0 : PKEY_DISABLE_ACCESS);
  }
}

}  // namespace simgpu

using namespace simgpu;

cudaError_t cudaGetLastError() {
  return std::exchange(last_error, cudaSuccess);
}

cudaError_t cudaPeekAtLastError() {
  return last_error;
}

cudaError_t cudaGetDeviceCount(int* count) {
  const cudaError_t error = start_up_error();
  *count = error == cudaSuccess ? settings().devices : 0;
  return result(error);
}

cudaError_t cudaGetDevice(int* device) {
  *device = current;
  return result(start_up_error());
}

cudaError_t cudaSetDevice(int device) {
  if (const cudaError_t error = start_up_error()) return result(error);
  if (device < 0 || device >= settings().devices) return result(cudaErrorInvalidDevice);
  current = device;
  if (!state().devices[device].has_context) (void)enter(device);
  return cudaSuccess;
}
