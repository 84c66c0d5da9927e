// StepBuffer: all gradients of one step of an elastic job, or its result.
#pragma once

#include <cstddef>
#include <vector>

#include "src/sync/model_memory.hpp"

namespace tersum::elastic {

/// A row of bytes whose beginning is in host memory, and whose rest is on a GPU. What has come from
/// another rank, or waits for a program that is behind, is in host memory as a whole.
struct StepBuffer {
  std::vector<std::byte> host;
  sync::FloatArray device;

  bool is_on_host(std::size_t offset) const noexcept { return offset < host.size(); }
  std::byte* at(std::size_t offset) {
    if (is_on_host(offset)) return &host[offset];
    return reinterpret_cast<std::byte*>(device.values.data()) + (offset - host.size());
  }
  const std::byte* at(std::size_t offset) const {
    return const_cast<StepBuffer*>(this)->at(offset);
  }
};

/// A gradient as the program has submitted it.
struct Submitted {
  void* data = nullptr;  ///< null: this rank has none
  Stream stream{};
  bool is_on_device = false;
};

}  // namespace tersum::elastic
