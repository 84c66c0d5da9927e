#include "src/device/gradients/slice_memory.hpp"

#include <algorithm>
#include <functional>

namespace tersum::runtime {

MemoryDemand MemoryDemand::of(std::vector<SliceMemory> slices, std::size_t credit_bytes) {
  // The worst case has those slices in flight that hold most for their credit.
  std::ranges::sort(slices, std::greater(), [](const SliceMemory& slice) {
    return static_cast<double>(slice.held) / static_cast<double>(slice.charge);
  });
  MemoryDemand demand;
  std::size_t largest_charge = 0;
  for (const SliceMemory& slice : slices) {
    std::size_t& scratch = demand.scratch[slice.slice % kSliceStreams];
    scratch = std::max(scratch, slice.scratch);
    if (slice.held == 0) continue;
    demand.largest_held = std::max(demand.largest_held, slice.held);
    largest_charge = std::max(largest_charge, slice.charge);
    if (demand.charge >= credit_bytes) continue;  // A slice may start while any credit is left.
    demand.held += slice.held;
    demand.charge += slice.charge;
  }
  demand.most_charge = std::max(credit_bytes, credit_bytes + largest_charge);  // It may overflow.
  return demand;
}

void MemoryDemand::add(const MemoryDemand& other) noexcept {
  for (std::size_t i = 0; i < kSliceStreams; ++i)
    scratch[i] = std::max(scratch[i], other.scratch[i]);
  if (other.held == 0) return;
  largest_held = std::max(largest_held, other.largest_held);
  held += other.held;
  charge += other.charge;
  most_charge = std::max(most_charge, other.most_charge);
}

std::size_t MemoryDemand::held_in_flight() const noexcept {
  if (charge <= most_charge) return held;
  const double in_flight = static_cast<double>(most_charge) / static_cast<double>(charge);
  return std::max(largest_held, static_cast<std::size_t>(in_flight * static_cast<double>(held)));
}

}  // namespace tersum::runtime
