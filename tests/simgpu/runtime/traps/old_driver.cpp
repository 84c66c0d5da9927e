// test_old_driver.py reads this table. It requires that the table has each name of CUDA in Tersum's
// sources and each call of this runtime, and compares the calls' versions with cudaTypedefs.h.
#include "old_driver.hpp"

#include <string>

#include "../state.hpp"

namespace simgpu {
namespace {

struct Since {
  std::string_view name;
  int driver;
};

/// For what CUDA 12.0 or an earlier version has brought. The runtime starts with no older driver.
constexpr int kCuda12 = 12000;

constexpr Since kTable[] = {
    // Calls. One of the runtime has the version of the driver's function that CUDA 12.9 needs for
    // it. A comment names that function, unless only its prefix differs.
    {"cuCtxGetDevice", 2000},
    {"cuCtxPopCurrent", 4000},
    {"cuCtxPushCurrent", 4000},
    {"cuCtxSetCurrent", 4000},
    {"cuDevicePrimaryCtxGetState", 7000},
    {"cuFuncGetModule", 11000},
    {"cuFuncLoad", 12040},
    {"cuLaunchKernelEx", 11060},
    {"cuMemAddressFree", 10020},
    {"cuMemAddressReserve", 10020},
    {"cuMemCreate", 10020},
    {"cuMemGetAddressRange", 3020},
    {"cuMemMap", 10020},
    {"cuMemRelease", 10020},
    {"cuMemSetAccess", 10020},
    {"cuMemUnmap", 10020},
    {"cuModuleEnumerateFunctions", 12040},
    {"cuModuleGetFunctionCount", 12040},
    {"cuPointerGetAttribute", 4000},
    {"cuPointerGetAttributes", 7000},
    {"cuStreamGetCtx", 9020},
    {"cuStreamWaitValue32", 11070},
    {"cuStreamWriteValue32", 11070},
    {"cudaDeviceCanAccessPeer", 4000},
    {"cudaDeviceEnablePeerAccess", 4000},  // cuCtxEnablePeerAccess
    {"cudaDeviceGetAttribute", 2000},
    {"cudaDeviceGetP2PAttribute", 8000},
    {"cudaDeviceGetStreamPriorityRange", 5050},  // cuCtxGetStreamPriorityRange
    {"cudaDeviceSynchronize", 2000},             // cuCtxSynchronize
    {"cudaDriverGetVersion", 2020},
    {"cudaEventCreateWithFlags", 2000},  // cuEventCreate
    {"cudaEventDestroy", 4000},
    {"cudaEventElapsedTime", 2000},
    {"cudaEventQuery", 2000},
    {"cudaEventRecord", 7000},
    {"cudaEventSynchronize", 2000},
    {"cudaFree", 3020},               // cuMemFree
    {"cudaFreeAsync", 11020},         // cuMemFreeAsync
    {"cudaFreeHost", 2000},           // cuMemFreeHost
    {"cudaFuncGetAttributes", 2020},  // cuFuncGetAttribute
    {"cudaFuncSetAttribute", 9000},
    {"cudaGetDevice", 2000},                      // cuCtxGetDevice
    {"cudaGetDeviceCount", 2000},                 // cuDeviceGetCount
    {"cudaGetDeviceProperties", 11040},           // cuDeviceGetUuid
    {"cudaGetDriverEntryPointByVersion", 12000},  // cuGetProcAddress
    {"cudaGetErrorName", 6000},
    {"cudaGetErrorString", 6000},
    {"cudaGetFuncBySymbol", 2000},  // cuModuleGetFunction
    {"cudaGetKernel", 12000},       // cuLibraryGetKernel
    {"cudaGetLastError", 2000},     // cuInit
    {"cudaGraphDestroy", 10000},
    {"cudaGraphExecDestroy", 10000},
    {"cudaGraphInstantiate", 11040},  // cuGraphInstantiateWithFlags
    {"cudaGraphLaunch", 10000},
    {"cudaGraphUpload", 11010},
    {"cudaHostAlloc", 2020},             // cuMemHostAlloc
    {"cudaHostGetDevicePointer", 3020},  // cuMemHostGetDevicePointer
    {"cudaHostRegister", 6050},          // cuMemHostRegister
    {"cudaHostUnregister", 4000},        // cuMemHostUnregister
    {"cudaIpcCloseMemHandle", 4010},
    {"cudaIpcGetMemHandle", 4010},
    {"cudaIpcOpenMemHandle", 11000},
    {"cudaMalloc", 3020},        // cuMemAlloc
    {"cudaMallocAsync", 11020},  // cuMemAllocAsync
    {"cudaMemGetInfo", 3020},
    {"cudaMemcpy", 7000},
    {"cudaMemcpy2DAsync", 7000},
    {"cudaMemcpyAsync", 7000},
    {"cudaMemset", 7000},       // cuMemsetD8
    {"cudaMemsetAsync", 7000},  // cuMemsetD8Async
    {"cudaOccupancyMaxActiveBlocksPerMultiprocessor", 6050},
    {"cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags", 7000},
    {"cudaPeekAtLastError", 2000},  // cuInit
    {"cudaPointerGetAttributes", 7000},
    {"cudaSetDevice", 7000},  // cuDevicePrimaryCtxRetain
    {"cudaStreamBeginCapture", 10010},
    {"cudaStreamCreateWithPriority", 5050},
    {"cudaStreamDestroy", 4000},
    {"cudaStreamEndCapture", 10000},
    {"cudaStreamGetCaptureInfo", 11030},
    {"cudaStreamGetCaptureInfo_v2", 11030},  // cuStreamGetCaptureInfo
    {"cudaStreamGetDevice", 12080},
    {"cudaStreamGetId", 12000},
    {"cudaStreamIsCapturing", 10000},
    {"cudaStreamQuery", 7000},
    {"cudaStreamSynchronize", 7000},
    {"cudaStreamUpdateCaptureDependencies", 11030},
    {"cudaStreamWaitEvent", 7000},
    {"cudaThreadExchangeStreamCaptureMode", 10010},

    // Attributes, flags, structs, and functions of kernels.
    {"CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION", 11080},
    {"CU_MEMORYTYPE_DEVICE", kCuda12},
    {"CU_MEM_ACCESS_FLAGS_PROT_READWRITE", kCuda12},
    {"CU_MEM_ALLOCATION_TYPE_PINNED", kCuda12},
    {"CU_MEM_LOCATION_TYPE_DEVICE", kCuda12},
    {"CU_MEM_LOCATION_TYPE_HOST_NUMA", 12020},
    {"CU_POINTER_ATTRIBUTE_BUFFER_ID", kCuda12},
    {"CU_POINTER_ATTRIBUTE_IS_MANAGED", kCuda12},
    {"CU_POINTER_ATTRIBUTE_MEMORY_TYPE", kCuda12},
    {"CU_STREAM_WAIT_VALUE_GEQ", kCuda12},
    {"CU_STREAM_WRITE_VALUE_DEFAULT", kCuda12},
    {"cudaDevAttrHostNumaId", 12020},
    {"cudaDevAttrPciBusId", kCuda12},
    {"cudaDevAttrPciDeviceId", kCuda12},
    {"cudaDevAttrPciDomainId", kCuda12},
    {"cudaDevP2PAttrNativeAtomicSupported", kCuda12},
    {"cudaDeviceAttr", kCuda12},
    {"cudaDeviceProp", kCuda12},
    {"cudaDriverEntryPointQueryResult", kCuda12},
    {"cudaDriverEntryPointSuccess", kCuda12},
    {"cudaDriverEntryPointSymbolNotFound", kCuda12},
    {"cudaEnableDefault", kCuda12},
    {"cudaEventDefault", kCuda12},
    {"cudaEventDisableTiming", kCuda12},
    {"cudaFuncAttributeMaxDynamicSharedMemorySize", kCuda12},
    {"cudaFuncAttributes", kCuda12},
    {"cudaGridDependencySynchronize", 11080},
    {"cudaHostAllocMapped", kCuda12},
    {"cudaHostAllocPortable", kCuda12},
    {"cudaHostRegisterMapped", kCuda12},
    {"cudaHostRegisterPortable", kCuda12},
    {"cudaIpcMemLazyEnablePeerAccess", kCuda12},
    {"cudaMemcpyDefault", kCuda12},
    {"cudaMemcpyDeviceToDevice", kCuda12},
    {"cudaMemcpyDeviceToHost", kCuda12},
    {"cudaMemcpyHostToDevice", kCuda12},
    {"cudaMemcpyKind", kCuda12},
    {"cudaMemoryType", kCuda12},
    {"cudaMemoryTypeDevice", kCuda12},
    {"cudaMemoryTypeManaged", kCuda12},
    {"cudaMemoryTypeUnregistered", kCuda12},
    {"cudaPointerAttributes", kCuda12},
    {"cudaStreamCaptureMode", kCuda12},
    {"cudaStreamCaptureModeRelaxed", kCuda12},
    {"cudaStreamCaptureStatus", kCuda12},
    {"cudaStreamCaptureStatusActive", kCuda12},
    {"cudaStreamCaptureStatusNone", kCuda12},
    {"cudaStreamLegacy", kCuda12},
    {"cudaStreamNonBlocking", kCuda12},
    {"cudaStreamPerThread", kCuda12},
    {"cudaStreamSetCaptureDependencies", kCuda12},
    {"cudaTriggerProgrammaticLaunchCompletion", 11080},
    // Functions of the driver's library NVML.
    {"nvmlDeviceGetHandleByPciBusId_v2", kCuda12},
    {"nvmlDeviceGetP2PStatus", kCuda12},
    {"nvmlInit_v2", kCuda12},
};

}  // namespace

int first_driver_with(std::string_view name) {
  for (const Since& entry : kTable)
    if (entry.name == name) return entry.driver;
  die(std::string(name) + " is missing from the table in " + __FILE__);
}

bool driver_lacks(std::string_view name) {
  return settings().driver_version < first_driver_with(name);
}

}  // namespace simgpu
