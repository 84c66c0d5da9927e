#include "src/exchange/checkpoints/host_residuals.hpp"

#include <algorithm>
#include <utility>

#include "compressors/decorators.hpp"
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

bool has_own_estimates(std::uint64_t saved_hash, const ExchangePlan& plan) {
  return saved_hash == plan.hash_without_hosts ||
         saved_hash == runtime::mix(plan.hash_without_hosts, plan.hosts.digest());
}

/// The common sum must stay the mean of what the hosts have sent, or its error stays for ever.
std::vector<std::byte> part_of_host_estimates(const checkpoint::Remembered& saved,
                                              const ExchangePlan& plan) {
  using compressors::SavedBuffers;
  SavedBuffers state({saved.state.begin(), saved.state.end()});
  SavedBuffers unsent = saved.reducer.empty()
                            ? SavedBuffers(1, state.count())
                            : SavedBuffers({saved.reducer.begin(), saved.reducer.end()});
  if (state.arrays() != 2 || unsent.arrays() != 1 || unsent.count() != state.count())
    checkpoint::refuse("the checkpoint is damaged: it has no estimates of +ef21", Reason::Damaged);
  const bool averages = plan.op == ReduceOp::Average;
  const auto ranks = static_cast<float>(averages ? plan.hosts.ranks() : 1);
  const auto hosts = static_cast<float>(averages ? plan.hosts.hosts() : 1);
  const std::span<float> sent = state.array(compressors::ef21::kSent);
  for (std::size_t i = 0; i < sent.size(); ++i)
    sent[i] = (sent[i] / ranks - unsent.array(0)[i]) * hosts;
  if (plan.hosts.rank() != plan.hosts.local().front())  // All ranks have the same sum.
    std::ranges::fill(state.array(compressors::ef21::kResult), 0.0f);
  return std::move(state).bytes();
}

}  // namespace tersum
