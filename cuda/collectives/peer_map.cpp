#include "cuda/collectives/peer_map.hpp"

#include <cuda_runtime_api.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <map>
#include <mutex>
#include <random>
#include <set>
#include <string>
#include <utility>

#include "cuda/collectives/peer_limit.hpp"
#include "cuda/collectives/peer_probe.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"
#include "tersum/error.hpp"

namespace tersum::gpu {
namespace {

constexpr int kMostRanks = PeerProbe::kMostRanks;

// What tells processes apart, also across PID namespaces and after a fork.
struct ProcessId {
  std::uint64_t number = 0;
  std::int64_t pid = 0;

  friend bool operator==(const ProcessId&, const ProcessId&) = default;
};

std::uint64_t fresh_number() {
  std::random_device random;
  return (std::uint64_t{random()} << 32) | random();
}

ProcessId this_process() {
  static std::mutex mutex;
  static ProcessId id;
  const std::lock_guard lock(mutex);
  if (id.pid != getpid()) id = {fresh_number(), getpid()};
  return id;
}

/// Lets `device`, the current one, reach the memory of `other`; for good, as long as the process
/// lives. CUDA calls it an error to ask twice, which tools that watch for errors then show.
/// False if CUDA refuses: a GPU without NVSwitch takes eight peers at most.
bool enable_peer_access(int device, int other) {
  static std::mutex mutex;
  static std::set<std::pair<int, int>> enabled;
  const std::lock_guard lock(mutex);
  if (enabled.contains({device, other})) return true;
  const cudaError_t code = cudaDeviceEnablePeerAccess(other, 0);
  if (code != cudaSuccess) cudaGetLastError();
  // Somebody else in this process may have enabled it.
  if (code != cudaSuccess && code != cudaErrorPeerAccessAlreadyEnabled) return false;
  enabled.emplace(device, other);
  return true;
}

struct Introduction {
  ProcessId process;
  std::array<char, 16> gpu;  // its UUID
  int device;                // its index in its process
  int capability;
  CardSize size;
  std::uint64_t seed;        // of its patterns
  std::array<char, 32> pci;  // its address, as "0000:3b:00.0"

  std::string name() const { return "GPU " + std::to_string(device) + " (" + pci.data() + ")"; }
};

struct Offer {
  std::uint64_t address;     // of the buffer; 0: none
  std::uint64_t base;        // of its allocation
  std::uint64_t allocation;  // which allocation this is: addresses are used again after a free
  std::uint32_t has_handle;
  cudaIpcMemHandle_t handle;
};

template <class T>
std::vector<T> all_gather(const AllGatherBlobs& function, const T& own) {
  const auto blobs = function(std::as_bytes(std::span(&own, 1)));
  std::vector<T> all(blobs.size());
  for (std::size_t i = 0; i < blobs.size(); ++i) {
    if (blobs[i].size() != sizeof(T)) {
      throw Error(Code::Protocol, "a peer's blob of " + std::to_string(blobs[i].size()) +
                                      " bytes should have " + std::to_string(sizeof(T)));
    }
    std::memcpy(&all[i], blobs[i].data(), sizeof(T));
  }
  return all;
}

int device_with(const std::array<char, 16>& gpu) {
  int count = 0;
  check(cudaGetDeviceCount(&count), "cudaGetDeviceCount");
  for (int device = 0; device < count; ++device) {
    cudaDeviceProp properties;
    check(cudaGetDeviceProperties(&properties, device), "cudaGetDeviceProperties");
    if (std::memcmp(properties.uuid.bytes, gpu.data(), gpu.size()) == 0) return device;
  }
  return -1;
}

std::uint64_t base_of(const void* data) noexcept {
  static const auto get_range =
      driver_function<decltype(cuMemGetAddressRange)>("cuMemGetAddressRange");
  CUdeviceptr base = 0;
  std::size_t bytes = 0;
  if (get_range == nullptr ||
      get_range(&base, &bytes, reinterpret_cast<CUdeviceptr>(data)) != CUDA_SUCCESS) {
    return 0;
  }
  return base;
}

std::uint64_t allocation_of(const void* data) noexcept {
  static const auto get_attribute =
      driver_function<decltype(cuPointerGetAttribute)>("cuPointerGetAttribute");
  std::uint64_t number = 0;
  if (get_attribute == nullptr ||
      get_attribute(&number, CU_POINTER_ATTRIBUTE_BUFFER_ID, reinterpret_cast<CUdeviceptr>(data)) !=
          CUDA_SUCCESS) {
    return 0;
  }
  return number;
}

bool get_handle(const void* data, cudaIpcMemHandle_t& handle) noexcept {
  const cudaError_t code = cudaIpcGetMemHandle(&handle, const_cast<void*>(data));
  if (code != cudaSuccess) cudaGetLastError();
  return code == cudaSuccess;
}

Offer offer_of(const Buffer& own) {
  Offer offer{};
  if (own.data == nullptr || own.bytes == 0 || own.memory != MemoryType::Cuda) return offer;
  offer.address = reinterpret_cast<std::uint64_t>(own.data);
  offer.base = base_of(own.data);
  offer.allocation = allocation_of(own.data);
  offer.has_handle = offer.base != 0 && get_handle(own.data, offer.handle) ? 1 : 0;
  return offer;
}

}  // namespace

bool PeerBuffers::complete() const noexcept {
  return std::none_of(data.begin(), data.end(), [](std::byte* entry) { return entry == nullptr; });
}

struct PeerMap::State {
  using Key = std::pair<int, std::uint64_t>;  // rank, allocation

  int rank = 0;
  int device = 0;
  AllGatherBlobs gather;
  std::vector<Introduction> ranks;
  std::map<Key, void*> open;
  std::unique_ptr<PeerProbe> probe;  // kept, because to free it would wait for all streams

  ~State() { close_all(); }

  const Introduction& own() const noexcept { return ranks[static_cast<std::size_t>(rank)]; }

  // Collective. Returns the first text of any rank that is not empty, if there is one.
  std::string first_objection(const std::string& text) const {
    std::array<char, 512> blob{};
    text.copy(blob.data(), blob.size() - 1);
    for (const auto& one : all_gather(gather, blob))
      if (one.front() != '\0') return {one.data(), strnlen(one.data(), one.size())};
    return {};
  }

  // Also for a GPU that this process cannot see.
  bool has_nvlink_to(const Introduction& peer) const {
    const int other = device_with(peer.gpu);
    if (other >= 0) return has_nvlink(device, other);
    return nvml_shows_nvlink(own().pci.data(), peer.pci.data());
  }

  // Says what NCCL's default or this rank's settings forbid. Empty if they allow all of its peers.
  std::string forbidden() const {
    std::set<std::array<char, 16>> gpus;
    for (const Introduction& peer : ranks) gpus.insert(peer.gpu);
    const PeerLimit limit = PeerLimit::of_nccl(gpus.size());
    if (limit.farthest == PeerDistance::System) return {};
    for (const Introduction& peer : ranks) {
      if (peer.gpu == own().gpu) continue;
      if (limit.farthest == PeerDistance::SameGpu) return limit.setting + " turns peer access off";
      if (has_nvlink_to(peer)) continue;
      if (pci_distance(own().pci.data(), peer.pci.data()) <= limit.farthest) continue;
      const std::string remedy =
          limit.is_default ? ". If it works across this host's CPUs, set NCCL_P2P_LEVEL=SYS" : "";
      return limit.setting + " forbids peer access between " + own().name() + " and " +
             peer.name() + remedy;
    }
    return {};
  }

  // True if the peers' memory is this rank's own: all are threads of this process, on this GPU.
  bool maps_nothing() const {
    return std::ranges::all_of(ranks, [this](const Introduction& peer) {
      return peer.process == own().process && peer.gpu == own().gpu;
    });
  }

  // Says why there is no probe. Empty if there is one now.
  std::string make_probe() try {
    std::vector<std::uint64_t> seeds;
    for (const Introduction& peer : ranks) seeds.push_back(peer.seed);
    probe = std::make_unique<PeerProbe>(rank, std::move(seeds));
    return {};
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
    return own().name() + " has no room for the test of peer access";
  }

  // Says why this rank's patterns were not moved. Empty if they were.
  std::string move_patterns(std::size_t way, const PeerBuffers& probes,
                            std::chrono::milliseconds patience) const {
    const std::string when = " when it " + std::string(kPeerWays[way].verb) + " its peers";
    try {
      return probe->move(way, probes.data, patience) ? "" : own().name() + " hangs" + when;
    } catch (const Error& error) {
      return own().name() + " fails" + when + " (" + error.status().message() + ")";
    }
  }

  // Says which pattern has arrived wrong at this rank. Empty if all are right.
  std::string wrong_pattern(std::size_t way) const {
    const std::optional<int> sender = probe->first_wrong(way);
    if (!sender) return {};
    std::string active = own().name(), passive = ranks[static_cast<std::size_t>(*sender)].name();
    if (kPeerWays[way].writes) std::swap(active, passive);
    return "data that " + active + " " + std::string(kPeerWays[way].verb) + " " + passive +
           " arrives wrong";
  }

  bool is_local(int peer) const noexcept {
    return ranks[static_cast<std::size_t>(peer)].process ==
           ranks[static_cast<std::size_t>(rank)].process;
  }

  // False if this rank's device cannot reach the memory of another rank's device. Enabling peer
  // access makes a context on that device, so it is done only inside this process. Between processes
  // opening a handle enables it, and that also decides about GPUs that this process cannot see.
  bool reaches_all(bool enables) {
    for (int number = 0; const Introduction& peer : ranks) {
      const bool is_here = is_local(number++) && enables;
      const int other = device_with(peer.gpu);
      if (other < 0 || other == device) continue;
      int can = 0;
      check(cudaDeviceCanAccessPeer(&can, device, other), "cudaDeviceCanAccessPeer");
      if (can == 0 || (is_here && !enable_peer_access(device, other))) return false;
    }
    return true;
  }

  std::byte* reach(int peer, const Offer& offer, std::string& refusal) {
    if (offer.address == 0) return nullptr;
    if (is_local(peer)) return reinterpret_cast<std::byte*>(offer.address);
    if (offer.has_handle == 0) return nullptr;
    void*& mapped = open[{peer, offer.allocation}];
    if (mapped == nullptr) {
      const cudaError_t code =
          cudaIpcOpenMemHandle(&mapped, offer.handle, cudaIpcMemLazyEnablePeerAccess);
      if (code != cudaSuccess) {
        open.erase({peer, offer.allocation});
        cudaGetLastError();
        refusal = cudaGetErrorName(code);
        return nullptr;
      }
    }
    return static_cast<std::byte*>(mapped) + (offer.address - offer.base);
  }

  void close_all() noexcept {
    if (open.empty()) return;
    const DeviceGuard guard(device, std::nothrow);
    for (const auto& [key, mapped] : open) {
      if (cudaIpcCloseMemHandle(mapped) != cudaSuccess) cudaGetLastError();
    }
    open.clear();
  }
};

PeerMap::PeerMap(int rank, int size, AllGatherBlobs all_gather_function,
                 std::chrono::milliseconds patience, bool only_kernels)
    : state_(std::make_unique<State>()) {
  if (size < 1 || size > kMostRanks || rank < 0 || rank >= size) {
    throw Error(Code::InvalidArgument, "rank " + std::to_string(rank) + " of " +
                                           std::to_string(size) + " ranks of one host: at most " +
                                           std::to_string(kMostRanks) + " are possible");
  }
  state_->rank = rank;
  state_->gather = std::move(all_gather_function);
  check(cudaGetDevice(&state_->device), "cudaGetDevice");
  cudaDeviceProp properties;
  check(cudaGetDeviceProperties(&properties, state_->device), "cudaGetDeviceProperties");
  const CardSize card{properties.multiProcessorCount,
                      static_cast<std::uint32_t>(properties.sharedMemPerMultiprocessor),
                      static_cast<std::uint32_t>(properties.reservedSharedMemPerBlock)};
  const int capability = 10 * properties.major + properties.minor;
  Introduction own{this_process(), {}, state_->device, capability, card, fresh_number(), {}};
  std::snprintf(own.pci.data(), own.pci.size(), "%04x:%02x:%02x.0", properties.pciDomainID,
                properties.pciBusID, properties.pciDeviceID);
  std::memcpy(own.gpu.data(), properties.uuid.bytes, own.gpu.size());
  state_->ranks = all_gather(state_->gather, own);
  if (state_->ranks.size() != static_cast<std::size_t>(size)) {
    throw Error(Code::InvalidArgument, "the all-gather function gave " +
                                           std::to_string(state_->ranks.size()) + " blobs for " +
                                           std::to_string(size) + " ranks");
  }
  const std::string forbidden = state_->first_objection(state_->forbidden());
  if (!agree(state_->reaches_all(forbidden.empty()))) {
    throw Error(Code::Unsupported,
                "not every GPU of these ranks can map the memory of every other one; see "
                "`nvidia-smi topo -p2p r`");
  }
  if (!forbidden.empty()) throw PeerAccessWithheld(forbidden);
  if (!agree(state_->maps_nothing())) prove(patience, only_kernels);
}

PeerMap::~PeerMap() = default;

void PeerMap::prove(std::chrono::milliseconds patience, bool only_kernels) {
  const auto broken = [](const std::string& why) {
    return "peer access is broken, although CUDA offers it: " + why +
           ". Turn off the host's IOMMU and the ACS of its PCIe switches, or set "
           "NCCL_P2P_DISABLE=1, which NCCL and Tersum obey";
  };
  if (const std::string why = state_->first_objection(state_->make_probe()); !why.empty())
    throw Error(Code::Unsupported, why);
  const PeerBuffers probes = map_on_all(state_->probe->memory());
  for (std::size_t way = 0; way < kPeerWays.size(); ++way) {
    if (only_kernels && !kPeerWays[way].by_kernel) continue;
    // Until all ranks have answered, a GPU may be stuck in this memory. To unmap or free it would
    // wait for that GPU, so an error leaves both undone.
    auto mappings = std::exchange(state_->open, {});
    const std::string own_failure = state_->move_patterns(way, probes, patience);
    PeerProbe* const probe = state_->probe.release();
    if (const std::string why = state_->first_objection(own_failure); !why.empty())
      throw Error(Code::System, broken(why));
    state_->probe.reset(probe);
    state_->open = std::move(mappings);
    if (const std::string why = state_->first_objection(state_->wrong_pattern(way)); !why.empty()) {
      close();
      throw PeerAccessWithheld(broken(why));
    }
  }
}

CardSize PeerMap::smallest_card() const noexcept {
  CardSize least = state_->ranks.front().size;
  for (const Introduction& peer : state_->ranks) {
    least.multiprocessors = std::min(least.multiprocessors, peer.size.multiprocessors);
    least.shared_bytes = std::min(least.shared_bytes, peer.size.shared_bytes);
    least.reserved_bytes = std::max(least.reserved_bytes, peer.size.reserved_bytes);
  }
  return least;
}

bool PeerMap::avoids_pcie() const {
  return std::ranges::all_of(state_->ranks, [this](const Introduction& peer) {
    return peer.gpu == state_->own().gpu || state_->has_nvlink_to(peer);
  });
}

bool PeerMap::keeps_lines_whole() const {
  const int capability = state_->ranks.front().capability;
  if (!gpu::keeps_lines_whole(capability)) return false;
  for (const Introduction& peer : state_->ranks) {
    if (peer.capability != capability) return false;
    const int other = device_with(peer.gpu);
    if (other < 0) return false;  // nothing is known about the way to a hidden GPU
    if (other != state_->device && !has_nvlink(state_->device, other)) return false;
  }
  return true;
}

PeerBuffers PeerMap::map(Buffer own) {
  const DeviceGuard guard(state_->device);
  const auto offers = all_gather(state_->gather, offer_of(own));
  PeerBuffers buffers;
  for (int peer = 0; peer < static_cast<int>(offers.size()); ++peer) {
    const Offer& offer = offers[static_cast<std::size_t>(peer)];
    buffers.data.push_back(peer == state_->rank ? static_cast<std::byte*>(own.data)
                                                : state_->reach(peer, offer, buffers.refusal));
  }
  return buffers;
}

PeerBuffers PeerMap::map_on_all(Buffer own) {
  PeerBuffers buffers = map(own);
  if (agree(buffers.complete())) return buffers;
  close();  // before any rank frees what another one has mapped
  const std::string where =
      buffers.refusal.empty() ? "" : " (cudaIpcOpenMemHandle: " + buffers.refusal + ")";
  throw Error(Code::Unsupported, "a peer's communication memory cannot be mapped" + where +
                                     "; ranks in containers need one IPC and PID namespace, and "
                                     "hidden GPUs may need CUDA_VISIBLE_DEVICES to show them");
}

bool PeerMap::agree(bool value) {
  const auto all = all_gather(state_->gather, static_cast<std::uint8_t>(value ? 1 : 0));
  return std::all_of(all.begin(), all.end(), [](std::uint8_t one) { return one == 1; });
}

void PeerMap::close() {
  const DeviceGuard guard(state_->device);
  state_->close_all();
  agree(true);
}

void PeerMap::meet_by(AllGatherBlobs all_gather_function) {
  state_->gather = std::move(all_gather_function);
}

bool has_nvlink(int device, int other) {
  int atomics = 0;
  check(cudaDeviceGetP2PAttribute(&atomics, cudaDevP2PAttrNativeAtomicSupported, device, other),
        "cudaDeviceGetP2PAttribute");
  return atomics != 0;
}

}  // namespace tersum::gpu
