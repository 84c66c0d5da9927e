// The functions of CUDA's driver, which programs look up by name.
#include <cuda.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <map>
#include <string>
#include <thread>
#include <vector>

#include "kernels.hpp"
#include "memory.hpp"
#include "streams.hpp"
#include "traps/old_driver.hpp"

using namespace simgpu;

namespace {

template <class T>
T* pointer_to(CUdeviceptr address) {
  return reinterpret_cast<T*>(address);  // NOLINT(performance-no-int-to-ptr): the driver's type
}

CUresult launch_kernel(const CUlaunchConfig* config, CUfunction kernel, void** arguments, void**) {
  const auto starts_early = [](const CUlaunchAttribute& attribute) {
    return attribute.id == CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION;
  };
  if (settings().capability < 90 &&
      std::any_of(config->attrs, config->attrs + config->numAttrs, starts_early))
    return CUDA_ERROR_NOT_SUPPORTED;
  const Shape shape(config->gridDimX, config->blockDimX, config->sharedMemBytes, config->hStream);
  return static_cast<CUresult>(launch_registered(shape, kernel, arguments));  // the same numbers
}

CUresult wait_for_word(CUstream stream, CUdeviceptr address, cuuint32_t value, unsigned flags) {
  if (flags != CU_STREAM_WAIT_VALUE_GEQ) die("only CU_STREAM_WAIT_VALUE_GEQ is simulated");
  const auto wait = [word = std::atomic_ref(*pointer_to<cuuint32_t>(address)), value] {
    for (int pause = 10; static_cast<std::int32_t>(word.load() - value) < 0;
         pause = std::min(pause + pause / 2, 1000))
      std::this_thread::sleep_for(std::chrono::microseconds(pause));
  };
  StreamCall call(stream);
  enqueue(call.lock, call.stream, {wait, true});
  return CUDA_SUCCESS;
}

CUresult write_word(CUstream stream, CUdeviceptr address, cuuint32_t value, unsigned) {
  const std::atomic_ref word(*pointer_to<cuuint32_t>(address));
  StreamCall call(stream);
  enqueue(call.lock, call.stream, {[word, value] { word.store(value); }, false});
  return CUDA_SUCCESS;
}

std::optional<Allocation> allocation_at(CUdeviceptr address) {
  return find_allocation(Lock(state().mutex), pointer_to<const void>(address));
}

CUresult pointer_attribute(void* value, CUpointer_attribute attribute, CUdeviceptr address) {
  const auto allocation = allocation_at(address);
  if (attribute == CU_POINTER_ATTRIBUTE_BUFFER_ID) {
    *static_cast<unsigned long long*>(value) = allocation ? allocation->id : 0;
  } else if (attribute == CU_POINTER_ATTRIBUTE_MEMORY_TYPE && allocation) {
    *static_cast<unsigned*>(value) =
        allocation->device == kHost ? CU_MEMORYTYPE_HOST : CU_MEMORYTYPE_DEVICE;
  } else if (attribute == CU_POINTER_ATTRIBUTE_MEMORY_TYPE ||
             attribute == CU_POINTER_ATTRIBUTE_IS_MANAGED) {
    *static_cast<unsigned*>(value) = 0;
  } else {
    die("pointer attribute " + std::to_string(attribute) + " is not simulated");
  }
  return allocation ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

/// Unlike the call for one attribute, it takes any address.
CUresult pointer_attributes(unsigned count, CUpointer_attribute* attributes, void** values,
                            CUdeviceptr address) {
  for (unsigned i = 0; i < count; ++i) pointer_attribute(values[i], attributes[i], address);
  return CUDA_SUCCESS;
}

CUresult address_range(CUdeviceptr* begin, std::size_t* bytes, CUdeviceptr address) {
  const auto allocation = allocation_at(address);
  if (!allocation) return CUDA_ERROR_NOT_FOUND;
  *begin = reinterpret_cast<CUdeviceptr>(allocation->data);
  *bytes = allocation->bytes;
  return CUDA_SUCCESS;
}

// Virtual memory: the addresses hold the bytes, and a handle only says on which device they are.
// As on a card, these calls do not wait for threads that are blocked inside CUDA.

constexpr int kHandleOfDeviceZero = 2;

CUresult create_memory(CUmemGenericAllocationHandle* handle, std::size_t bytes,
                       const CUmemAllocationProp* properties, unsigned long long) {
  const CUmemLocation& location = properties->location;
  if (location.type == CU_MEM_LOCATION_TYPE_HOST_NUMA &&
      driver_lacks("CU_MEM_LOCATION_TYPE_HOST_NUMA"))
    return CUDA_ERROR_INVALID_VALUE;
  const int device = location.type == CU_MEM_LOCATION_TYPE_DEVICE ? location.id : kHost;
  const Lock lock = device == kHost ? Lock(state().mutex) : enter(device);
  if (!has_room(lock, device, bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
  *handle = static_cast<CUmemGenericAllocationHandle>(kHandleOfDeviceZero + device);
  return CUDA_SUCCESS;
}

CUresult reserve_addresses(CUdeviceptr* address, std::size_t bytes, std::size_t, CUdeviceptr,
                           unsigned long long) {
  *address = reinterpret_cast<CUdeviceptr>(reserve(Lock(state().mutex), bytes));
  return *address != 0 ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult map_memory(CUdeviceptr address, std::size_t, std::size_t,
                    CUmemGenericAllocationHandle handle, unsigned long long) {
  place(Lock(state().mutex), pointer_to<std::byte>(address),
        static_cast<int>(handle) - kHandleOfDeviceZero);
  return CUDA_SUCCESS;
}

CUresult free_addresses(CUdeviceptr address, std::size_t) {
  return static_cast<CUresult>(release(Lock(state().mutex), pointer_to<void>(address)));
}

CUresult context_state(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = has_context(device) ? 1 : 0;
  return CUDA_SUCCESS;
}

// A context is the address of its Device.

thread_local std::vector<int> devices_below_the_current;

CUresult stream_context(CUstream stream, CUcontext* context) {
  *context = reinterpret_cast<CUcontext>(&state().devices[device_of(stream)]);
  return CUDA_SUCCESS;
}

CUresult push_context(CUcontext context) {
  devices_below_the_current.push_back(current_device());
  set_current_device(static_cast<int>(reinterpret_cast<Device*>(context) - state().devices.data()));
  return CUDA_SUCCESS;
}

CUresult pop_context(CUcontext* context) {
  if (devices_below_the_current.empty()) die("only a pushed context can be popped here");
  stream_context(nullptr, context);
  set_current_device(devices_below_the_current.back());
  devices_below_the_current.pop_back();
  return CUDA_SUCCESS;
}

CUresult context_device(CUdevice* device) {
  *device = current_device();
  return has_context(*device) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_CONTEXT;
}

// A module is the name of its source file, and lists itself as its only function.

CUresult function_module(CUmodule* module, CUfunction kernel) {
  *module = reinterpret_cast<CUmodule>(const_cast<char*>(module_of(kernel)));
  return CUDA_SUCCESS;
}

CUresult count_functions(unsigned* count, CUmodule) {
  *count = 1;
  return CUDA_SUCCESS;
}

CUresult list_functions(CUfunction* functions, unsigned, CUmodule module) {
  *functions = reinterpret_cast<CUfunction>(module);
  return CUDA_SUCCESS;
}

CUresult load_function(CUfunction module) {
  load_module(reinterpret_cast<const char*>(module));
  return CUDA_SUCCESS;
}

template <class... Arguments>
CUresult nothing_to_do(Arguments...) {
  return CUDA_SUCCESS;
}

// The cast holds each function to the signature in cuda.h.
#define SIMGPU_ENTRY(name, function) \
  {#name, reinterpret_cast<void*>(static_cast<decltype(&(name))>(function))}

const std::map<std::string, void*>& entry_points() {
  static const auto& functions = *new std::map<std::string, void*>{
      SIMGPU_ENTRY(cuCtxGetDevice, context_device),
      SIMGPU_ENTRY(cuCtxPopCurrent, pop_context),
      SIMGPU_ENTRY(cuCtxPushCurrent, push_context),
      SIMGPU_ENTRY(cuCtxSetCurrent, nothing_to_do),
      SIMGPU_ENTRY(cuDevicePrimaryCtxGetState, context_state),
      SIMGPU_ENTRY(cuFuncGetModule, function_module),
      SIMGPU_ENTRY(cuFuncLoad, load_function),
      SIMGPU_ENTRY(cuLaunchKernelEx, launch_kernel),
      SIMGPU_ENTRY(cuMemAddressFree, free_addresses),
      SIMGPU_ENTRY(cuMemAddressReserve, reserve_addresses),
      SIMGPU_ENTRY(cuMemCreate, create_memory),
      SIMGPU_ENTRY(cuMemGetAddressRange, address_range),
      SIMGPU_ENTRY(cuMemMap, map_memory),
      SIMGPU_ENTRY(cuMemRelease, nothing_to_do),
      SIMGPU_ENTRY(cuMemSetAccess, nothing_to_do),
      SIMGPU_ENTRY(cuMemUnmap, nothing_to_do),
      SIMGPU_ENTRY(cuModuleEnumerateFunctions, list_functions),
      SIMGPU_ENTRY(cuModuleGetFunctionCount, count_functions),
      SIMGPU_ENTRY(cuPointerGetAttribute, pointer_attribute),
      SIMGPU_ENTRY(cuPointerGetAttributes, pointer_attributes),
      SIMGPU_ENTRY(cuStreamGetCtx, stream_context),
      SIMGPU_ENTRY(cuStreamWaitValue32, wait_for_word),
      SIMGPU_ENTRY(cuStreamWriteValue32, write_word),
  };
  return functions;
}

}  // namespace

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned version,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  const auto found = entry_points().find(name);
  if (found == entry_points().end()) die(std::string(name) + " is not simulated");
  const auto wanted = static_cast<int>(version);
  if (wanted > settings().driver_version) return result(cudaErrorInvalidValue);
  const bool exists = first_driver_with(name) <= wanted;
  *function = exists ? found->second : nullptr;
  *status = exists ? cudaDriverEntryPointSuccess : cudaDriverEntryPointVersionNotSufficent;
  return cudaSuccess;
}
