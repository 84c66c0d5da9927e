#include "src/collectives/device_collectives.hpp"

#include <array>
#include <atomic>
#include <cstdint>

#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/calls/ways.hpp"
#include "src/device/streams/card.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {

/// Asks the driver: unlike the runtime, it makes no context for that.
bool is_device_memory(const void* data) noexcept {
  static const auto get_attributes =
      gpu::has_device()
          ? gpu::driver_function<decltype(cuPointerGetAttributes)>("cuPointerGetAttributes")
          : nullptr;
  if (get_attributes == nullptr || data == nullptr) return false;
  unsigned type = 0, managed = 0;
  CUpointer_attribute attributes[] = {CU_POINTER_ATTRIBUTE_MEMORY_TYPE,
                                      CU_POINTER_ATTRIBUTE_IS_MANAGED};
  void* values[] = {&type, &managed};
  const CUresult result =
      get_attributes(2, attributes, values, reinterpret_cast<CUdeviceptr>(data));
  return result == CUDA_SUCCESS && type == CU_MEMORYTYPE_DEVICE && managed == 0;
}

bool is_known_device_memory(const void* data) noexcept {
  constexpr unsigned kBits = 8;
  static std::array<std::atomic<const void*>, std::size_t{1} << kBits> known{};
  const std::uint64_t number = reinterpret_cast<std::uintptr_t>(data) >> 2;
  auto& entry = known[number * 0x9E3779B97F4A7C15u >> (64 - kBits)];
  if (data != nullptr && entry.load(std::memory_order_relaxed) == data) return true;
  if (!is_device_memory(data)) return false;
  entry.store(data, std::memory_order_relaxed);
  return true;
}

std::shared_ptr<DeviceCollectives> open_device_collectives(CommunicatorState& communicator,
                                                           bool has_messages) {
  const Logger& logger = communicator.session->engine().logger();
  require_gpu("a stream was given");
  report_card(logger);
  std::shared_ptr<DeviceCollectives> peers;  // the same on all ranks
  if (communicator.session->share_a_host(*communicator.group))
    is_supported(logger, [&] { peers = open_peer_collectives(communicator, !has_messages); });
  return peers ? peers : open_staged_collectives(communicator, StagedUse::Collectives);
}

std::shared_ptr<DeviceCollectives> open_device_messages(CommunicatorState& communicator) {
  return open_staged_collectives(communicator, StagedUse::Messages);
}

std::shared_ptr<DeviceCollectives> open_device_compressed(CommunicatorState& communicator) {
  return open_staged_collectives(communicator, StagedUse::Compressed);
}

}  // namespace tersum::runtime
