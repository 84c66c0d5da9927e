// The sizes of the slices and buffers of a gradient exchange on GPUs. Nothing here needs a GPU, so a
// job can ask before it allocates anything.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "tersum/compressor.hpp"

namespace tersum::runtime {

/// With two, one slice is prepared while another one is reduced. Not more: each busy stream takes
/// one of CUDA's few queues (most_held_streams()).
inline constexpr std::size_t kSliceStreams = 2;

/// A pool takes whole pages of a GPU. The test of peer access keeps one for each outbox.
inline constexpr std::size_t kGpuPageBytes = std::size_t{2} << 20;

/// The bytes of a slice, and of all slices that may be in flight.
struct SliceSizes {
  std::size_t slice_bytes = 0, credit_bytes = 0;
};

/// Returns `given` with the usual sizes in place of zeros. A slice has a price whatever its bytes:
/// some 15 us between GPUs of one host, which move 5 MiB in that time, and the steps of the staging
/// pipeline between hosts.
SliceSizes device_slice_sizes(SliceSizes given, bool is_one_host) noexcept;

/// The outbox has room for the slices of one credit, and for some that peers have started.
inline std::size_t outbox_bytes(std::size_t credit_bytes) noexcept {
  constexpr std::size_t kLeast = std::size_t{1} << 16, kMost = std::size_t{256} << 20;
  return std::clamp(credit_bytes, kLeast, kMost) / 2 * 3;
}

/// Describes all gradients that one group of ranks reduces in place.
struct DeviceLoad {
  std::size_t ranks = 1, hosts = 1;
  std::size_t fewest_on_host = 1, most_on_host = 1;  ///< ranks
  std::uint64_t elements = 0, bytes = 0;
  std::uint64_t longest_row = 0;  ///< elements
  bool has_owners = false;        ///< Each rank gets only its shard of the sums.
  bool has_rules = false;         ///< Some gradients may have any other compressor.
  SliceSizes sizes;               ///< Neither is 0.
};

/// Returns the most bytes that the buffers for `load` take of one GPU. It follows
/// ExchangeDevice::memory_of() for `lean`, `qint` and `none` between hosts. Otherwise it is a bound.
std::uint64_t device_buffer_bytes(const DeviceLoad& load, const Compressor& compressor);

/// Returns the most bytes that the compressor's state for so many elements takes of one GPU.
std::uint64_t device_state_bytes(const Compressor& compressor, std::uint64_t elements);

}  // namespace tersum::runtime
