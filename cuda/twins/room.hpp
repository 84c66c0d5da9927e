// How twins with rounds take memory of the room that they have asked for.
#pragma once

#include <cstddef>
#include <span>
#include <utility>

#include "cuda/twins/passes.cuh"
#include "cuda/twins/rounds.hpp"

namespace tersum::gpu::twins {

constexpr std::size_t aligned(std::size_t bytes) {
  return groups_of(bytes, 16) * 16;
}

template <class T>
T* take(std::span<std::byte>& room, std::size_t count) {
  const std::size_t bytes = aligned(count * sizeof(T));
  if (bytes > room.size())
    throw Error(Code::Internal, "a compressor takes more memory on a GPU than it has asked for");
  return reinterpret_cast<T*>(std::exchange(room, room.subspan(bytes)).data());
}

/// Numbers on the device, and their copy on the host.
template <class T>
struct Mirror {
  Mirror(DeviceContribution& part, std::size_t count)
      : stream(part.stream),
        device(take<T>(part.device_room, count)),
        host(take<T>(part.host_room, count), count) {}
  void fetch() const { copy(stream, host.data(), device, host.size_bytes()); }
  void send() const { copy(stream, device, host.data(), host.size_bytes()); }

  tersum::Stream stream;
  T* device;
  std::span<T> host;
};

}  // namespace tersum::gpu::twins
