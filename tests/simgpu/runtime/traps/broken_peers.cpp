#include "broken_peers.hpp"

namespace simgpu {

PeerFault fault_between(int device, const std::optional<Allocation>& memory) {
  if (!memory) return PeerFault::None;
  const int owner = memory->kind == Allocation::Kind::Imported ? memory->owner : memory->device;
  if (owner == kHost || owner == device) return PeerFault::None;
  const int pair = settings().broken_pair;
  return pair == 0 || pair == 10 * device + owner ? settings().peer_fault : PeerFault::None;
}

SpoiledKernel::SpoiledKernel(int device)
    : device_(device),
      is_watching_(settings().peer_fault != PeerFault::None && state().devices[device].peers != 0) {
}

SpoiledKernel::~SpoiledKernel() {
  if (spoiled_ != nullptr) *spoiled_ = ~*spoiled_;
}

void SpoiledKernel::watch(const void* address, bool is_write) {
  const auto memory = find_allocation(Lock(state().mutex), address);
  if (!memory || memory->kind == Allocation::Kind::Imported) return;
  const PeerFault fault = fault_between(device_, memory);
  if (!is_write) {
    has_read_wrong_ = has_read_wrong_ || fault == PeerFault::All;
  } else if (has_read_wrong_ || fault == PeerFault::All || fault == PeerFault::Writes) {
    spoiled_ = static_cast<std::byte*>(const_cast<void*>(address));
    is_watching_ = false;
  }
}

}  // namespace simgpu
