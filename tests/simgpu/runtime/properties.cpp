// What the simulated cards say about themselves, and about errors.
#include <cstdio>

#include "properties.hpp"
#include "state.hpp"
#include "traps/old_driver.hpp"

using namespace simgpu;

namespace {

constexpr int kKiB = 1024;

struct ErrorText {
  cudaError_t code;
  const char* name;
  const char* text;
};

ErrorText text_of(cudaError_t code) {
  static constexpr ErrorText kTexts[] = {
      {cudaSuccess, "cudaSuccess", "no error"},
      {cudaErrorInvalidValue, "cudaErrorInvalidValue", "invalid argument"},
      {cudaErrorMemoryAllocation, "cudaErrorMemoryAllocation", "out of memory"},
      {cudaErrorInitializationError, "cudaErrorInitializationError", "initialization error"},
      {cudaErrorInvalidConfiguration, "cudaErrorInvalidConfiguration", "invalid configuration"},
      {cudaErrorInsufficientDriver, "cudaErrorInsufficientDriver", "the driver is too old"},
      {cudaErrorCallRequiresNewerDriver, "cudaErrorCallRequiresNewerDriver",
       "API call is not supported in the installed CUDA driver"},
      {cudaErrorNoDevice, "cudaErrorNoDevice", "no device"},
      {cudaErrorInvalidDevice, "cudaErrorInvalidDevice", "invalid device ordinal"},
      {cudaErrorNoKernelImageForDevice, "cudaErrorNoKernelImageForDevice", "no kernel image"},
      {cudaErrorInvalidResourceHandle, "cudaErrorInvalidResourceHandle", "invalid handle"},
      {cudaErrorNotSupported, "cudaErrorNotSupported", "operation not supported"},
      {cudaErrorStreamCaptureUnsupported, "cudaErrorStreamCaptureUnsupported",
       "operation not permitted when stream is capturing"},
      {cudaErrorStreamCaptureInvalidated, "cudaErrorStreamCaptureInvalidated",
       "operation failed due to a previous error during capture"},
      {cudaErrorStreamCaptureIsolation, "cudaErrorStreamCaptureIsolation",
       "dependency created on uncaptured work in another stream"},
  };
  for (const ErrorText& known : kTexts)
    if (known.code == code) return known;
  return {code, "cudaErrorUnknown", "an error of the simulated GPU"};
}

bool is_device(int device) {
  return device >= 0 && device < settings().devices;
}

}  // namespace

Limits simgpu::limits() {
  switch (settings().capability) {
    case 75:
      return {1024, 16, 64 * kKiB, 64 * kKiB};
    case 80:
      return {2048, 32, 164 * kKiB, 163 * kKiB};
    case 90:
    case 100:
      return {2048, 32, 228 * kKiB, 227 * kKiB};
    default:
      return {1536, 16, 100 * kKiB, 99 * kKiB};
  }
}

const char* cudaGetErrorName(cudaError_t code) {
  return text_of(code).name;
}

const char* cudaGetErrorString(cudaError_t code) {
  return text_of(code).text;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = settings().driver_version;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  if (!is_device(device)) return result(cudaErrorInvalidDevice);
  *properties = {};
  std::snprintf(properties->name, sizeof(properties->name), "Simulated GPU");
  properties->uuid.bytes[0] = static_cast<char>(device + 1);
  properties->pciDomainID = 0xfff0;  // no real device has it
  properties->pciBusID = device + 1;
  properties->totalGlobalMem = settings().memory_bytes;
  properties->major = settings().capability / 10;
  properties->minor = settings().capability % 10;
  properties->multiProcessorCount = settings().multiprocessors;
  properties->maxThreadsPerMultiProcessor = limits().threads;
  properties->maxBlocksPerMultiProcessor = limits().blocks;
  properties->sharedMemPerMultiprocessor = limits().shared_bytes;
  properties->sharedMemPerBlockOptin = limits().shared_bytes_of_block;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  if (!is_device(device)) return result(cudaErrorInvalidDevice);
  if (attribute == cudaDevAttrHostNumaId && driver_lacks("cudaDevAttrHostNumaId"))
    return result(cudaErrorInvalidValue);
  const std::pair<cudaDeviceAttr, int> known[] = {
      {cudaDevAttrComputeCapabilityMajor, settings().capability / 10},
      {cudaDevAttrComputeCapabilityMinor, settings().capability % 10},
      {cudaDevAttrMultiProcessorCount, settings().multiprocessors},
      {cudaDevAttrMaxThreadsPerMultiProcessor, limits().threads},
      {cudaDevAttrMaxBlocksPerMultiprocessor, limits().blocks},
      {cudaDevAttrMaxSharedMemoryPerMultiprocessor, limits().shared_bytes},
      {cudaDevAttrMaxSharedMemoryPerBlockOptin, limits().shared_bytes_of_block},
      {cudaDevAttrHostNumaId, 0},
      {cudaDevAttrPciDomainId, 0xfff0},
      {cudaDevAttrPciBusId, device + 1},
      {cudaDevAttrPciDeviceId, 0},
  };
  for (const auto& [which, answer] : known) {
    if (which != attribute) continue;
    *value = answer;
    return cudaSuccess;
  }
  die("device attribute " + std::to_string(attribute) + " is not simulated");
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int device, int peer) {
  if (!is_device(device) || !is_device(peer)) return result(cudaErrorInvalidDevice);
  *can_access = device != peer && settings().peer_access ? 1 : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetP2PAttribute(int* value, cudaDeviceP2PAttr attribute, int, int) {
  if (attribute != cudaDevP2PAttrNativeAtomicSupported)
    die("peer attribute " + std::to_string(attribute) + " is not simulated");
  *value = settings().nvlink ? 1 : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceEnablePeerAccess(int peer, unsigned) {
  if (!settings().peer_access) return result(cudaErrorPeerAccessUnsupported);
  if (!is_device(peer)) return result(cudaErrorInvalidDevice);
  (void)enter(peer);  // as on a card, this makes a context on the peer
  const unsigned before = state().devices[current_device()].peers.fetch_or(1u << peer);
  return result((before >> peer & 1) != 0 ? cudaErrorPeerAccessAlreadyEnabled : cudaSuccess);
}
