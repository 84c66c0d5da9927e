// Device memory and pinned memory. An allocation begins as garbage, and ends at a page that nobody
// may touch; the few bytes between its end and that page are checked when it is freed.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "state.hpp"

namespace simgpu {

inline constexpr int kHost = -1;

struct Allocation {
  enum class Kind {
    Shareable,   ///< of cudaMalloc(): other processes can map it
    Private,     ///< of memory pools, virtual memory and cudaHostAlloc()
    Imported,    ///< another process's
    Registered,  ///< the program's own host memory
  };

  std::byte* data = nullptr;
  std::size_t bytes = 0;
  int device = kHost;
  Kind kind = Kind::Private;
  std::uint64_t id = 0;
  std::size_t file_offset = 0;  ///< in the file of its process, if Shareable or Imported
  bool is_counted = true;       ///< false for addresses that have no memory yet
  int owner = kHost;            ///< the device that holds it, if Imported

  bool contains(const void* begin, std::size_t length) const;
};

/// The allocation that holds `address`; none for pageable memory.
std::optional<Allocation> find_allocation(const Lock& lock, const void* address);

/// Addresses for virtual memory; null if there are none. They are host memory until place().
std::byte* reserve(const Lock& lock, std::size_t bytes);
bool has_room(const Lock& lock, int device, std::size_t bytes);
void place(const Lock& lock, std::byte* reserved, int device);

/// While this holds, the free memory of the current device counts as held by a framework's cache.
/// Then only allocate_for_cache() gets any.
void set_cache_holds_all(bool holds_all);
/// It is cudaMalloc() for that cache, and spoils no capture.
cudaError_t allocate_for_cache(void** data, std::size_t bytes);

/// Frees an allocation of any kind at once.
cudaError_t release(const Lock& lock, void* data);

}  // namespace simgpu
