// Kernels reach pinned memory and other GPUs through plain pointers. So those that move data there
// are compiled with -fsanitize=kernel-address, with which g++ calls a function for each access.
// Those functions are defined here, and count instead of checking.
#include "ledger.hpp"

#include <algorithm>
#include <array>
#include <atomic>

#include "../traps/broken_peers.hpp"
#include "simgpu/launch_count.hpp"
#include "simgpu/threads.hpp"

namespace simgpu {
namespace {

/// In the order of the fields of Ledger in torch/simgpu_torch.py.
enum Entry {
  kToDevice,
  kToHost,
  kBetweenDevices,
  kPinned,
  kPinnedPeak,
  kDevice,
  kDevicePeak,
  kContexts,
  kWaits,
  kLaunches,
  kCopies,
  kKernelsFromHost,
  kNarrowStoresToHost,
  kEntries
};
std::array<std::atomic<std::int64_t>, kEntries> entries{};

enum class Place : std::uint8_t { Near, Host, Peer };

/// What the running kernel has moved, and what it knows about the pages that it has touched.
struct KernelCounts {
  static constexpr std::size_t kPageBits = 12, kKnownPages = 256;

  int device = 0;
  SpoiledKernel spoiled{device};
  std::array<std::array<std::int64_t, 2>, 3> bytes{};  ///< by Place: read and written
  std::int64_t narrow_stores_to_host = 0;
  std::array<std::uintptr_t, kKnownPages> pages{};
  std::array<Place, kKnownPages> places{};
};
SIMGPU_THREAD_LOCAL KernelCounts* kernel_counts;

bool is_host(const std::optional<Allocation>& allocation) {
  return !allocation || allocation->device == kHost;
}

Place place_of(const void* address, int device) {
  const auto allocation = find_allocation(Lock(state().mutex), address);
  if (!allocation) return Place::Near;  // registers and shared memory
  if (allocation->device == kHost) return Place::Host;
  const bool is_own =
      allocation->device == device && allocation->kind != Allocation::Kind::Imported;
  return is_own ? Place::Near : Place::Peer;
}

inline void count_access(const void* address, std::size_t bytes, bool is_write) {
  KernelCounts* const counts = kernel_counts;
  if (counts == nullptr) return;  // the host's code of that source file
  counts->spoiled.see(address, is_write);
  const auto page = reinterpret_cast<std::uintptr_t>(address) >> KernelCounts::kPageBits;
  const std::size_t entry = (page ^ page >> 8) % KernelCounts::kKnownPages;
  if (counts->pages[entry] != page) {
    counts->pages[entry] = page;
    counts->places[entry] = place_of(address, counts->device);
  }
  counts->bytes[static_cast<std::size_t>(counts->places[entry])][is_write] +=
      static_cast<std::int64_t>(bytes);
  if (is_write && bytes < 16 && counts->places[entry] == Place::Host)
    ++counts->narrow_stores_to_host;
}

}  // namespace

void count_copy(const std::optional<Allocation>& from, const std::optional<Allocation>& to,
                std::size_t bytes) {
  const auto count = static_cast<std::int64_t>(bytes);
  ++entries[kCopies];
  if (is_host(from) != is_host(to)) entries[is_host(from) ? kToDevice : kToHost] += count;
  if (is_host(from) || is_host(to)) return;
  constexpr auto kImported = Allocation::Kind::Imported;
  if (from->device != to->device || from->kind == kImported || to->kind == kImported)
    entries[kBetweenDevices] += count;
}

void count_memory(const Allocation& allocation, std::int64_t bytes) {
  if (allocation.kind == Allocation::Kind::Imported) return;
  const bool is_pinned = allocation.device == kHost;
  const std::int64_t now = entries[is_pinned ? kPinned : kDevice] += bytes;
  auto& peak = entries[is_pinned ? kPinnedPeak : kDevicePeak];
  peak = std::max(peak.load(), now);
}

void count_wait() {
  ++entries[kWaits];
}

CountedKernel::CountedKernel(int device) {
  kernel_counts = new KernelCounts{.device = device};
}

CountedKernel::~CountedKernel() {
  const auto& host = kernel_counts->bytes[static_cast<std::size_t>(Place::Host)];
  const auto& peer = kernel_counts->bytes[static_cast<std::size_t>(Place::Peer)];
  entries[kToDevice] += host[0];
  entries[kToHost] += host[1];
  entries[kKernelsFromHost] += host[0];
  entries[kNarrowStoresToHost] += kernel_counts->narrow_stores_to_host;
  entries[kBetweenDevices] += peer[0] + peer[1];
  delete kernel_counts;
  kernel_counts = nullptr;
}

}  // namespace simgpu

using namespace simgpu;

extern "C" {

/// Writes all entries. With `resets_peaks` the peaks then start again from the present values.
void simgpuReadLedger(std::int64_t* values, int resets_peaks) {
  const Lock lock(state().mutex);
  entries[kContexts] = std::ranges::count_if(
      state().devices, [](const Device& device) { return device.has_context.load(); });
  entries[kLaunches] = static_cast<std::int64_t>(launch_count());
  std::ranges::copy(entries, values);
  if (resets_peaks == 0) return;
  entries[kPinnedPeak] = entries[kPinned].load();
  entries[kDevicePeak] = entries[kDevice].load();
}

// NOLINTBEGIN(bugprone-reserved-identifier): these are the compiler's names.
#define SIMGPU_COUNT_ACCESSES(bytes)                        \
  void __asan_load##bytes##_noabort(const void* address) {  \
    count_access(address, bytes, false);                    \
  }                                                         \
  void __asan_store##bytes##_noabort(const void* address) { \
    count_access(address, bytes, true);                     \
  }
SIMGPU_COUNT_ACCESSES(1)
SIMGPU_COUNT_ACCESSES(2)
SIMGPU_COUNT_ACCESSES(4)
SIMGPU_COUNT_ACCESSES(8)
SIMGPU_COUNT_ACCESSES(16)

void __asan_loadN_noabort(const void* address, std::size_t bytes) {
  count_access(address, bytes, false);
}
void __asan_storeN_noabort(const void* address, std::size_t bytes) {
  count_access(address, bytes, true);
}
void __asan_handle_no_return() {}
// NOLINTEND(bugprone-reserved-identifier)
}
