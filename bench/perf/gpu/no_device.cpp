#include "perf/gpu/device.hpp"
#include "perf/gpu/nccl.hpp"

namespace tersum::perf {

std::unique_ptr<DeviceMemory> DeviceMemory::make(int rank, BufferRing&, BufferRing&) {
  select_device(rank);
  return nullptr;
}

bool has_device() {
  return false;
}

std::size_t free_device_bytes() {
  return 0;
}

void select_device(int) {
  throw Error(Code::Unsupported,
              "--device cuda: this build has no CUDA; build again with -DTERSUM_CUDA=ON");
}

std::string device_name() {
  return "none";
}

Nccl join_nccl(Communicator&, const Problem&, const std::string&, Stream) {
  throw Error(Code::Unsupported, "--compare nccl: this build has no CUDA");
}

}  // namespace tersum::perf
