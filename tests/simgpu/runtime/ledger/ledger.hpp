// What the simulated GPUs of this process have done: the counts that would cost time and memory on
// a card. Python reads them with torch.simgpu.ledger().
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "../memory.hpp"

namespace simgpu {

/// Counts a copy between two allocations. Pageable memory has none.
void count_copy(const std::optional<Allocation>& from, const std::optional<Allocation>& to,
                std::size_t bytes);

/// Counts memory that is taken, or with a negative number given back. Under the mutex of the State.
void count_memory(const Allocation& allocation, std::int64_t bytes);

/// Counts a call in which a thread of the host waits for a GPU.
void count_wait();

/// Counts what the calling thread reads and writes outside the memory of `device`, while it lives.
class CountedKernel {
 public:
  explicit CountedKernel(int device);
  ~CountedKernel();
  CountedKernel(const CountedKernel&) = delete;
  CountedKernel& operator=(const CountedKernel&) = delete;
};

}  // namespace simgpu
