// Peer access that CUDA offers, but that does not work: SIMGPU_BROKEN_PEERS.
#pragma once

#include <cstddef>
#include <optional>

#include "../memory.hpp"

namespace simgpu {

/// Returns what goes wrong when `device` touches `memory`.
PeerFault fault_between(int device, const std::optional<Allocation>& memory);

/// The ranks of one process share their addresses, so no mapping can lead a kernel astray. This
/// watches the accesses that the ledger counts, and spoils one byte of the result afterwards.
class SpoiledKernel {
 public:
  explicit SpoiledKernel(int device);
  ~SpoiledKernel();
  SpoiledKernel(const SpoiledKernel&) = delete;
  SpoiledKernel& operator=(const SpoiledKernel&) = delete;

  void see(const void* address, bool is_write) {
    if (is_watching_) watch(address, is_write);
  }

 private:
  void watch(const void* address, bool is_write);

  int device_;
  bool is_watching_;
  bool has_read_wrong_ = false;
  std::byte* spoiled_ = nullptr;
};

}  // namespace simgpu
