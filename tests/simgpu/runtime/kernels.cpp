#include "kernels.hpp"

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <map>
#include <utility>

#include "block.hpp"
#include "grid.hpp"
#include "ledger/ledger.hpp"
#include "properties.hpp"
#include "simgpu/launch_count.hpp"
#include "streams.hpp"

namespace simgpu {
namespace {

constexpr int kOldestCapability = 75;

std::atomic<std::uint64_t> launches{0};

struct Kernel {
  const char* module = "an unknown file";
  Binder bind = nullptr;
  std::size_t most_shared_bytes = 48 << 10;
};

Kernel& kernel_at(const Lock&, const void* address) {
  static auto& kernels = *new std::map<const void*, Kernel>;
  return kernels[address];
}

/// CUDA loads a kernel when it is first needed. It waits for all streams of the device then, and
/// keeps the calls of other threads out. A null `kernel` stands for the whole module.
void load(Lock& lock, int number, const void* kernel, const char* module) {
  Device& device = state().devices[number];
  if (!settings().lazy_loading || device.loaded_kernels.contains(kernel) ||
      device.loaded_modules.contains(module))
    return;
  static const bool is_logged = setting("SIMGPU_LOG_LOADS", 0) != 0;
  if (is_logged) std::fprintf(stderr, "simgpu: GPU %d loads from %s\n", number, module);
  const Obstruction loading(device.loading_threads);
  await_device(lock, number);
  if (kernel != nullptr)
    device.loaded_kernels.insert(kernel);
  else
    device.loaded_modules.insert(module);
}

void enqueue_kernel(StreamCall& call, const void* kernel, const char* module, Body body) {
  const int device = call.stream.device;
  if (call.stream.capture == nullptr) load(call.lock, device, kernel, module);
  auto run = [device, body = std::move(body)] {
    allow_access(1u << device | state().devices[device].peers);
    body();
  };
  ++launches;
  enqueue(call.lock, call.stream, {std::move(run), false});
}

cudaError_t enqueue_grid(StreamCall& call, const Shape& shape, const void* kernel,
                         const char* module, Body body) {
  if (settings().capability < kOldestCapability) return cudaErrorNoKernelImageForDevice;
  if (shape.blocks == 0 || shape.threads == 0 || shape.threads > kMostThreads)
    return cudaErrorInvalidConfiguration;
  if (shape.shared_bytes > kernel_at(call.lock, kernel).most_shared_bytes)
    return cudaErrorInvalidValue;
  enqueue_kernel(call, kernel, module,
                 [shape, module, device = call.stream.device, body = std::move(body)] {
                   const CountedKernel counted(device);
                   run_grid(shape, module, body);
                 });
  return cudaSuccess;
}

}  // namespace

void register_kernel(const void* kernel, const char* module, Binder bind) {
  Kernel& known = kernel_at(Lock(state().mutex), kernel);
  known.module = module;
  known.bind = bind;
}

void launch_grid(const Shape& shape, const void* kernel, const char* module, Body thread_body) {
  StreamCall call(shape.stream);
  result(call.stream.device != current_device()
             ? cudaErrorInvalidResourceHandle
             : enqueue_grid(call, shape, kernel, module, std::move(thread_body)));
}

void launch_function(cudaStream_t stream, const void* kernel, const char* module, Body function) {
  StreamCall call(stream);
  enqueue_kernel(call, kernel, module, std::move(function));
}

cudaError_t launch_registered(const Shape& shape, const void* kernel, void** arguments) {
  StreamCall call(shape.stream);
  const Kernel known = kernel_at(call.lock, kernel);
  if (known.bind == nullptr) die("a kernel is launched by an address that rewrite.py has missed");
  return enqueue_grid(call, shape, kernel, known.module, known.bind(kernel, arguments));
}

std::uint64_t launch_count() {
  return launches;
}

const char* module_of(const void* kernel) {
  return kernel_at(Lock(state().mutex), kernel).module;
}

void load_module(const char* module) {
  Lock lock = enter(current_device());
  load(lock, current_device(), nullptr, module);
}

bool has_context(int device) {
  return state().devices.at(device).has_context;
}

}  // namespace simgpu

using namespace simgpu;

cudaError_t cudaGetKernel(cudaKernel_t* handle, const void* kernel) {
  *handle = static_cast<cudaKernel_t>(const_cast<void*>(kernel));
  return cudaSuccess;
}

cudaError_t cudaGetFuncBySymbol(cudaFunction_t* handle, const void* kernel) {
  *handle = static_cast<cudaFunction_t>(const_cast<void*>(kernel));
  cudaFuncAttributes attributes;
  return cudaFuncGetAttributes(&attributes, kernel);
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void* kernel) {
  if (settings().capability < kOldestCapability) return result(cudaErrorNoKernelImageForDevice);
  Lock lock = enter(current_device());
  load(lock, current_device(), kernel, kernel_at(lock, kernel).module);
  *attributes = {};
  attributes->maxThreadsPerBlock = kMostThreads;
  attributes->binaryVersion = attributes->ptxVersion = settings().capability;
  return cudaSuccess;
}

cudaError_t cudaFuncSetAttribute(const void* kernel, cudaFuncAttribute attribute, int value) {
  if (attribute != cudaFuncAttributeMaxDynamicSharedMemorySize)
    die("kernel attribute " + std::to_string(attribute) + " is not simulated");
  if (value > limits().shared_bytes_of_block) return result(cudaErrorInvalidValue);
  kernel_at(enter(current_device()), kernel).most_shared_bytes = static_cast<std::size_t>(value);
  return cudaSuccess;
}

/// By threads and dynamic shared memory. Registers are not known here.
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*,
                                                                   int threads,
                                                                   std::size_t shared_bytes,
                                                                   unsigned) {
  const int by_memory = limits().shared_bytes / std::max(1, static_cast<int>(shared_bytes));
  *blocks = std::min({limits().blocks, limits().threads / threads, by_memory});
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void* kernel,
                                                          int threads, std::size_t shared_bytes) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(blocks, kernel, threads,
                                                                shared_bytes, 0);
}
