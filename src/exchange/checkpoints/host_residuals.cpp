#include "src/exchange/checkpoints/host_residuals.hpp"

#include <algorithm>
#include <utility>

#include "compressors/state/step_buffers.hpp"

namespace tersum {

HostResiduals::HostResiduals(Communicator all, const ExchangePlan& plan,
                             const ExchangeMemory& memory)
    : host_(all.split(plan.hosts.host(), all.rank())), plan_(plan), memory_(memory) {}

std::vector<std::byte> HostResiduals::held_sums(std::size_t gradient,
                                                std::vector<std::byte> saved) {
  compressors::SavedBuffers state(std::move(saved));
  for (std::size_t a = 0; a < state.arrays(); ++a) {
    float* const values = state.array(a).data();
    host_.all_reduce(values, values, state.count(), DType::Float32, ReduceOp::Sum).wait();
  }
  for (const std::uint32_t slice : plan_.gradients[gradient].slices) {
    const auto job = memory_.make_job(slice, ExchangeMemory::kAfterWarmup);
    for (const runtime::SlicePart& part : job->parts) {
      if (part.gradient != gradient || part.count == 0) continue;
      if (plan_.hosts.local_holder(*job, part.share) == plan_.hosts.rank()) continue;
      for (std::size_t a = 0; a < state.arrays(); ++a)
        std::ranges::fill(state.array(a).subspan(part.offset, part.count), 0.0f);
    }
  }
  return std::move(state).bytes();
}

}  // namespace tersum
