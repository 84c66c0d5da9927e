// GPU memory for results whose size is known only when all ranks have made their call.
#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "cuda/core/virtual_memory.hpp"

namespace tersum::runtime {

/// It is virtual memory, which the engine can take and free while streams wait. Thread-safe.
class ResultMemory : public std::enable_shared_from_this<ResultMemory> {
 public:
  /// For the device that is current. It is pinned memory if that has no room. Error OutOfMemory.
  std::shared_ptr<void> take(std::size_t bytes);

 private:
  std::shared_ptr<void> take_small(std::size_t bytes);
  std::shared_ptr<void> take_large(std::size_t bytes);

  std::mutex mutex_;
  gpu::PieceAllocator pieces_{gpu::Place::Device};
  std::map<std::size_t, std::vector<std::byte*>> small_;    // These are free, by their size.
  std::vector<std::shared_ptr<gpu::VirtualBuffer>> large_;  // These too, the oldest first.
  std::size_t large_bytes_ = 0;
};

}  // namespace tersum::runtime
