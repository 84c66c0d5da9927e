#include "memory.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <fstream>
#include <map>
#include <string>
#include <utility>

#include "graphs.hpp"
#include "ledger/ledger.hpp"
#include "streams.hpp"
#include "traps/broken_peers.hpp"

namespace simgpu {
namespace {

using Kind = Allocation::Kind;

constexpr std::size_t kAlignment = 256;
constexpr std::size_t kGarbageBytes = 256 << 10;  // more would take long for large buffers
constexpr int kGarbage = 0xa5;
const auto kPageBytes = static_cast<std::size_t>(sysconf(_SC_PAGESIZE));

std::size_t round_up(std::size_t bytes, std::size_t unit) {
  return (bytes + unit - 1) / unit * unit;
}

/// The pages that hold an allocation.
struct Pages {
  explicit Pages(const Allocation& allocation)
      : bytes(round_up(allocation.bytes, kPageBytes)),
        begin(allocation.data + round_up(allocation.bytes, kAlignment) - bytes) {}

  std::size_t bytes;
  std::byte* begin;
};

std::map<const std::byte*, Allocation>& allocations() {
  static auto& all = *new std::map<const std::byte*, Allocation>;
  return all;
}

/// The file that holds all shareable memory of this process.
int shareable_file() {
  static const int file = memfd_create("simgpu", MFD_CLOEXEC);
  return file;
}

/// What cudaIpcMemHandle_t holds.
struct IpcHandle {
  pid_t process;
  int file;
  Allocation allocation;
};
static_assert(sizeof(IpcHandle) <= sizeof(cudaIpcMemHandle_t));

void protect(const Allocation& allocation) {
  if (allocation.device == kHost) return;
  const int key = state().devices[allocation.device].protection_key;
  const Pages pages(allocation);
  if (key >= 0) pkey_mprotect(pages.begin, pages.bytes, PROT_READ | PROT_WRITE, key);
}

std::byte* remember(Allocation allocation) {
  static std::uint64_t made = 0;
  allocation.id = ++made;
  allocations()[allocation.data] = allocation;
  return allocation.data;
}

/// Gives an allocation its addresses, in `file` or (-1) in anonymous memory. Null if it cannot.
std::byte* map(Allocation allocation, int file, int sharing = MAP_SHARED) {
  const std::size_t bytes = round_up(allocation.bytes, kPageBytes);
  constexpr int kAnonymous = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  void* const begin = mmap(nullptr, bytes + kPageBytes, PROT_NONE, kAnonymous, -1, 0);
  if (begin == MAP_FAILED) return nullptr;
  if (mmap(begin, bytes, PROT_READ | PROT_WRITE, MAP_FIXED | (file >= 0 ? sharing : kAnonymous),
           file, static_cast<off_t>(allocation.file_offset)) == MAP_FAILED) {
    munmap(begin, bytes + kPageBytes);
    return nullptr;
  }
  const std::size_t padded = round_up(allocation.bytes, kAlignment);
  allocation.data = static_cast<std::byte*>(begin) + bytes - padded;
  if (allocation.kind != Kind::Imported) {
    std::memset(allocation.data, kGarbage, std::min(allocation.bytes, kGarbageBytes));
    std::memset(allocation.data + allocation.bytes, kGarbage, padded - allocation.bytes);
    if (allocation.device != kHost)
      state().devices[allocation.device].used_bytes += allocation.bytes;
  }
  protect(allocation);
  return remember(allocation);
}

cudaError_t allocate(const Lock& lock, void** data, std::size_t bytes, int device, Kind kind) {
  *data = nullptr;
  if (bytes == 0) return cudaSuccess;
  if (!has_room(lock, device, bytes)) return result(cudaErrorMemoryAllocation);
  Allocation allocation{.bytes = bytes, .device = device, .kind = kind};
  if (kind == Kind::Shareable) {
    static std::size_t file_bytes = 0;  // only grows: freed parts are holes
    allocation.file_offset = file_bytes;
    file_bytes += round_up(bytes, kPageBytes);
    if (ftruncate(shareable_file(), static_cast<off_t>(file_bytes)) != 0)
      return result(cudaErrorMemoryAllocation);
  }
  *data = map(allocation, kind == Kind::Shareable ? shareable_file() : -1);
  if (*data != nullptr) count_memory(allocation, static_cast<std::int64_t>(bytes));
  return result(*data != nullptr ? cudaSuccess : cudaErrorMemoryAllocation);
}

void check_padding(const Allocation& allocation) {
  allow_access(kAllDevices);
  for (std::size_t at = allocation.bytes; at % kAlignment != 0; ++at)
    if (allocation.data[at] != std::byte{kGarbage}) die("something wrote behind an allocation");
  allow_access(kNoDevice);
}

/// True if a mapping that other processes can share begins at `data`.
bool is_shared_mapping(const void* data) {
  std::ifstream maps("/proc/self/maps");
  for (std::string range, rights, rest; maps >> range >> rights && std::getline(maps, rest);)
    if (std::stoull(range, nullptr, 16) == reinterpret_cast<std::uintptr_t>(data))
      return rights.ends_with('s');
  return false;
}

/// cudaFree() and its kin wait for the whole device.
cudaError_t release_when_idle(const char* call, void* data) {
  use_current_context();
  Lock lock(state().mutex);
  if (const cudaError_t error = check_no_capture(lock, call)) return error;
  const std::optional<Allocation> allocation = find_allocation(lock, data);
  lock.unlock();
  const bool is_on_device = allocation && allocation->device != kHost;
  const int device = is_on_device ? allocation->device : current_device();
  if (!state().devices[device].has_context) return result(cudaErrorInitializationError);  // forked
  lock = enter(device);
  if (data == nullptr) return cudaSuccess;
  await_device(lock, device);
  return release(lock, data);
}

}  // namespace

bool Allocation::contains(const void* begin, std::size_t length) const {
  const auto* const first = static_cast<const std::byte*>(begin);
  return first >= data && first + length <= data + bytes;
}

std::optional<Allocation> find_allocation(const Lock&, const void* address) {
  auto found = allocations().upper_bound(static_cast<const std::byte*>(address));
  if (found == allocations().begin()) return {};
  --found;
  if (!found->second.contains(address, 1)) return {};
  return found->second;
}

bool has_room(const Lock&, int device, std::size_t bytes) {
  if (device != kHost && state().devices[device].is_cached) return false;
  const std::size_t used = device == kHost ? 0 : state().devices[device].used_bytes;
  return bytes <= settings().memory_bytes - used;
}

std::byte* reserve(const Lock&, std::size_t bytes) {
  return map({.bytes = bytes, .is_counted = false}, -1);
}

void place(const Lock&, std::byte* reserved, int device) {
  Allocation& allocation = allocations().at(reserved);
  allocation.device = device;
  allocation.is_counted = true;
  count_memory(allocation, static_cast<std::int64_t>(allocation.bytes));
  if (device != kHost) state().devices[device].used_bytes += allocation.bytes;
  protect(allocation);
}

void set_cache_holds_all(bool holds_all) {
  const Lock lock(state().mutex);
  state().devices[current_device()].is_cached = holds_all;
}

cudaError_t allocate_for_cache(void** data, std::size_t bytes) {
  const Lock lock = enter(current_device(), CallKind::Allocating);
  bool& is_cached = state().devices[current_device()].is_cached;
  const bool was_cached = std::exchange(is_cached, false);
  const cudaError_t code = allocate(lock, data, bytes, current_device(), Kind::Shareable);
  is_cached = was_cached;
  return code;
}

cudaError_t release(const Lock&, void* data) {
  const auto entry = allocations().extract(static_cast<const std::byte*>(data));
  if (entry.empty()) return result(cudaErrorInvalidValue);
  const Allocation& allocation = entry.mapped();
  if (allocation.is_counted) count_memory(allocation, -static_cast<std::int64_t>(allocation.bytes));
  if (allocation.kind == Kind::Registered) return cudaSuccess;
  if (allocation.kind != Kind::Imported) {
    check_padding(allocation);
    if (allocation.device != kHost)
      state().devices[allocation.device].used_bytes -= allocation.bytes;
  }
  const Pages pages(allocation);
  munmap(pages.begin, pages.bytes + kPageBytes);
  if (allocation.kind == Kind::Shareable) {
    fallocate(shareable_file(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE,
              static_cast<off_t>(allocation.file_offset), static_cast<off_t>(pages.bytes));
  }
  return cudaSuccess;
}

}  // namespace simgpu

using namespace simgpu;

cudaError_t cudaMalloc(void** data, std::size_t bytes) {
  const Lock lock = enter(current_device(), CallKind::Allocating);
  if (const cudaError_t error = check_no_capture(lock, __func__)) return error;
  return allocate(lock, data, bytes, current_device(), Kind::Shareable);
}

cudaError_t cudaMallocAsync(void** data, std::size_t bytes, cudaStream_t stream) {
  const StreamCall call(stream);
  return allocate(call.lock, data, bytes, call.stream.device, Kind::Private);
}

cudaError_t cudaHostAlloc(void** data, std::size_t bytes, unsigned) {
  const Lock lock = enter(current_device(), CallKind::Allocating);
  if (const cudaError_t error = check_no_capture(lock, __func__)) return error;
  return allocate(lock, data, bytes, kHost, Kind::Private);
}

cudaError_t cudaHostRegister(void* data, std::size_t bytes, unsigned) {
  if (!settings().ipc && is_shared_mapping(data)) return result(cudaErrorNotSupported);
  const Lock lock = enter(current_device(), CallKind::Allocating);
  if (const cudaError_t error = check_no_capture(lock, __func__)) return error;
  const Allocation allocation{
      .data = static_cast<std::byte*>(data), .bytes = bytes, .kind = Kind::Registered};
  remember(allocation);
  count_memory(allocation, static_cast<std::int64_t>(bytes));
  return cudaSuccess;
}

cudaError_t cudaFree(void* data) {
  return release_when_idle(__func__, data);
}

cudaError_t cudaFreeHost(void* data) {
  return release_when_idle(__func__, data);
}

cudaError_t cudaHostUnregister(void* data) {
  return release_when_idle(__func__, data);
}

cudaError_t cudaFreeAsync(void* data, cudaStream_t stream) {
  if (data == nullptr) return cudaSuccess;
  StreamCall call(stream);
  const auto free = [data] {
    if (release(Lock(state().mutex), data) != cudaSuccess) die("memory is freed twice");
  };
  enqueue(call.lock, call.stream, {free, false});
  return cudaSuccess;
}

cudaError_t cudaHostGetDevicePointer(void** on_device, void* on_host, unsigned) {
  *on_device = on_host;
  const Lock lock = enter(current_device());
  return result(find_allocation(lock, on_host) ? cudaSuccess : cudaErrorInvalidValue);
}

cudaError_t cudaMemGetInfo(std::size_t* free, std::size_t* total) {
  const Lock lock = enter(current_device());
  *total = settings().memory_bytes;
  const Device& device = state().devices[current_device()];
  *free = device.is_cached ? 0 : *total - device.used_bytes;
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* data) {
  const auto allocation = find_allocation(Lock(state().mutex), data);
  *attributes = {};
  attributes->type = cudaMemoryTypeUnregistered;
  if (!allocation) return cudaSuccess;
  attributes->type = allocation->device == kHost ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
  attributes->device = allocation->device;
  return cudaSuccess;
}

cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t* handle, void* data) {
  const Lock lock = enter(current_device());
  const auto allocation = find_allocation(lock, data);
  if (!allocation || allocation->kind != Kind::Shareable) return result(cudaErrorInvalidValue);
  const IpcHandle own{getpid(), shareable_file(), *allocation};
  *handle = {};
  std::memcpy(handle->reserved, &own, sizeof(own));
  return cudaSuccess;
}

cudaError_t cudaIpcOpenMemHandle(void** data, cudaIpcMemHandle_t bytes, unsigned) {
  IpcHandle handle{};
  std::memcpy(&handle, bytes.reserved, sizeof(handle));
  const Lock lock = enter(current_device(), CallKind::Allocating);
  if (!settings().ipc) return result(cudaErrorNotSupported);
  if (!settings().peer_access && handle.allocation.device != current_device())
    return result(cudaErrorPeerAccessUnsupported);
  const std::string path =
      "/proc/" + std::to_string(handle.process) + "/fd/" + std::to_string(handle.file);
  const int file = open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (file < 0) return result(cudaErrorInvalidResourceHandle);
  handle.allocation.kind = Kind::Imported;
  handle.allocation.owner = handle.allocation.device;
  handle.allocation.device = current_device();  // the owner's may have no context in this process
  // Over a broken mapping reads give zeros, or writes stay in this process.
  const PeerFault fault = fault_between(current_device(), handle.allocation);
  *data = map(handle.allocation, fault == PeerFault::All ? -1 : file,
              fault == PeerFault::Writes ? MAP_PRIVATE : MAP_SHARED);
  close(file);
  return result(*data != nullptr ? cudaSuccess : cudaErrorMemoryAllocation);
}

cudaError_t cudaIpcCloseMemHandle(void* data) {
  const Lock lock = enter(current_device());
  if (const cudaError_t error = check_no_capture(lock, __func__)) return error;
  return release(lock, data);
}
