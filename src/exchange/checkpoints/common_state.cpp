// What the compressors of all ranks have in common, when the ranks have changed.
#include "src/exchange/checkpoints/common_state.hpp"

#include <algorithm>
#include <functional>

#include "compressors/decorators.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/state/common_state.hpp"
#include "compressors/wire/hash.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum {
namespace {

using compressors::SavedBuffers;
using compressors::StepBuffers;
using States = std::vector<StepBuffers*>;

/// Of one call, which must end within the timeout also on a slow link.
constexpr std::size_t kPieceCount = std::size_t{1} << 20;

/// What a rank has of it.
struct Stock {
  std::uint64_t age = 0;  ///< 0: nothing; else 1 + the steps that it has seen to their end
  std::uint64_t hash = 0;
};

/// One array of each state, one after the other.
std::vector<float> joined(const States& states, std::size_t array) {
  std::size_t count = 0;
  for (const StepBuffers* state : states) count += state->count();
  std::vector<float> all;
  all.reserve(count);
  for (const StepBuffers* state : states)
    all.insert(all.end(), state->current(array, 0), state->current(array, state->count()));
  return all;
}

/// The other way.
void spread(std::span<const float> all, const States& states, std::size_t array) {
  for (StepBuffers* state : states) {
    SavedBuffers saved(state->save());
    std::ranges::copy(all.first(state->count()), saved.array(array).begin());
    state->load(saved.bytes());
    all = all.subspan(state->count());
  }
}

void in_pieces(std::span<float> all, const std::function<Work(float*, std::size_t)>& call) {
  for (std::size_t at = 0; at < all.size(); at += kPieceCount)
    call(&all[at], std::min(kPieceCount, all.size() - at)).wait();
}

/// The common sum of +ef21 must be the mean of the ranks' estimates, or its error stays for ever.
/// Nobody knows the estimate of a lost rank, so those that are left are added up anew. That includes
/// what owners of shards had yet to send. A newcomer's estimate is that mean, which leaves it as it is.
void renew_sums(Communicator& communicator, const States& states, std::ptrdiff_t holders,
                bool is_holder) {
  std::vector<float> mean = joined(states, compressors::ef21::kSent);
  for (float& value : mean) value /= static_cast<float>(holders);
  in_pieces(mean, [&](float* piece, std::size_t count) {
    return communicator.all_reduce(piece, piece, count, DType::Float32);
  });
  compressors::kernels::zero_nonfinite(mean.data(), mean.size());
  spread(mean, states, compressors::ef21::kResult);
  if (!is_holder) spread(mean, states, compressors::ef21::kSent);
}

}  // namespace

CommonState::CommonState(const PlannedGradient& gradient, CompressorState* state) : state_(state) {
  const CompressorTraits& traits = gradient.method->traits();
  if (gradient.is_compressed_on_device()) {
    if (!gradient.has_state) return;
    if (traits.aggregation != Aggregation::Rounds && !traits.sends_changes) return;
    copy_ = state_on_host(*gradient.method, gradient);
    state = copy_.get();
  }
  factors_ = compressors::common_part(state);
  changes_ = compressors::state_of_changes(traits, state);
  if (!exists()) copy_.reset();
  if (copy_) copy_->load(state_->save());
}

void CommonState::write_back() const {
  if (copy_) state_->load(copy_->save());
}

void ExchangeState::share_common_state(Communicator communicator, bool is_member) {
  std::vector<CommonState> states;
  States common, of_changes;
  for (std::size_t g = 0; g < plan_->gradients.size(); ++g) {
    const CommonState& state = states.emplace_back(plan_->gradients[g], memory_->state(g));
    if (state.factors() != nullptr) common.push_back(state.factors());
    if (state.changes() != nullptr) of_changes.push_back(state.changes());
  }
  if (common.empty() && of_changes.empty()) return;

  std::vector<float> values = joined(common, 0);
  const Stock own{is_member ? 1 + step_ : 0,
                  compressors::key_hash({reinterpret_cast<const char*>(values.data()),
                                         values.size() * sizeof(float)})};
  std::vector<Stock> all(static_cast<std::size_t>(communicator.size()));
  communicator.all_gather(&own, all.data(), sizeof(own), DType::UInt8).wait();
  const std::ptrdiff_t holders = std::ssize(all) - std::ranges::count(all, 0u, &Stock::age);
  if (holders == 0) return;

  // Who was handed the result of a step may lack what that step has made.
  const auto donor = std::ranges::max_element(all, {}, &Stock::age);
  if (std::ranges::count(all, donor->hash, &Stock::hash) < std::ssize(all)) {
    in_pieces(values, [&](float* piece, std::size_t count) {
      return communicator.broadcast(piece, count, DType::Float32,
                                    static_cast<int>(donor - all.begin()));
    });
    spread(values, common, 0);
  }
  renew_sums(communicator, of_changes, holders, is_member);
  for (const CommonState& state : states) state.write_back();
}

std::vector<float> ExchangeState::common_sum(std::size_t gradient) {
  rounds_->settle();
  const CommonState state(plan_->gradients[gradient], memory_->state(gradient));
  return joined({state.changes()}, compressors::ef21::kResult);
}

}  // namespace tersum
