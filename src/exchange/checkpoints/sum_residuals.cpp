#include "src/exchange/checkpoints/sum_residuals.hpp"

#include "compressors/state/step_buffers.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum {

SumResiduals::SumResiduals(const ExchangePlan& plan, const ExchangeMemory& memory)
    : plan_(plan), of_others_(plan.gradients.size()) {
  for (std::uint32_t slice = 0; slice < plan.slices.size(); ++slice) {
    const PlannedGradient& first = plan.gradients[plan.slices[slice].gradients.front()];
    if (!first.has_state || first.by_host || first.owner ||
        first.method->traits().aggregation != Aggregation::Recompress)
      continue;
    const auto job = memory.make_job(slice, ExchangeMemory::kAfterWarmup);
    auto shares = runtime::share_out(*job, plan.hosts.ranks());
    shares.erase(shares.begin() + plan.hosts.rank());
    for (const runtime::Pieces& pieces : shares) {
      for (const runtime::Piece& piece : pieces) {
        const std::size_t begin = piece.part->offset + piece.begin;
        of_others_[piece.part->gradient].emplace_back(begin, begin + piece.count);
      }
    }
  }
}

void SumResiduals::settle(std::size_t gradient, std::vector<std::byte>& own,
                          std::vector<std::byte>& sums) const {
  const PlannedGradient& planned = plan_.gradients[gradient];
  const CompressorTraits& traits = planned.method->traits();
  if (of_others_[gradient].empty() || !traits.keeps_gradients || own.empty() || sums.empty())
    return;
  compressors::SavedBuffers to(std::move(own)), from(std::move(sums));
  // A residual of an average weighs as much as one of each rank. With "+ef21" the first array is not
  // what a rank owes, but what it has sent.
  const float ranks = plan_.op == ReduceOp::Average ? static_cast<float>(plan_.hosts.ranks()) : 1;
  const float weight = traits.sends_changes ? -ranks : ranks;
  const auto fits = [&](const compressors::SavedBuffers& saved) {
    return saved.arrays() > 0 && saved.count() == planned.count;  // Else load() refuses it.
  };
  if (fits(to) && fits(from)) {
    const std::span<float> debts = to.array(0), owed = from.array(0);
    for (const auto& [begin, end] : of_others_[gradient])
      for (std::size_t i = begin; i < end; ++i)
        if (owed[i] != 0) debts[i] += weight * std::exchange(owed[i], 0.0f);
  }
  own = std::move(to).bytes();
  sums = std::move(from).bytes();
}

}  // namespace tersum
