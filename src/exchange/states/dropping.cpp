#include "src/exchange/states/dropping.hpp"

#include <algorithm>

#include "compressors/around_method.hpp"
#include "compressors/feedback.hpp"
#include "compressors/kernels/convert.hpp"
#include "src/exchange/checkpoints/merged.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum {
namespace {

/// Returns whether an element takes more than a byte and its share of a scale.
bool is_finer_than_bytes(const Compressor& method) {
  constexpr std::size_t kElements = std::size_t{1} << 20U;
  // The payloads of a method with rounds are not what it sends.
  if (method.traits().aggregation == Aggregation::Rounds) return method.spec().contains("bits=32");
  return 8 * method.max_payload_bytes(kElements) > 9 * kElements;
}

/// Sums `values` over the ranks, in calls that end within the timeout also on a slow link.
void sum_for(const PlannedGradient& gradient, std::span<float> values, Communicator& ranks) {
  constexpr std::size_t kPiece = std::size_t{1} << 20U;
  for (std::size_t at = 0; at < values.size(); at += kPiece) {
    float* const piece = &values[at];
    const std::size_t count = std::min(kPiece, values.size() - at);
    if (gradient.owner)
      ranks.reduce(piece, piece, count, DType::Float32, ReduceOp::Sum, *gradient.owner).wait();
    else
      ranks.all_reduce(piece, piece, count, DType::Float32).wait();
  }
}

/// With the residual e, the compressors' velocity u, and the optimizer's velocity v, the addend
/// e + m (u - v) makes the optimizer's next velocity e + m u + g. The addend -m e then takes e out of
/// it again, so that e counts once.
void return_momentum(std::deque<std::vector<float>>& addends, std::span<const float> own,
                     std::span<const float> last, float momentum) {
  std::vector<float>& first = addends.front();
  std::vector<float>& second = addends.emplace_back(first.size());
  for (std::size_t i = 0; i < first.size(); ++i) {
    second[i] = -momentum * first[i];
    first[i] += momentum * (own[i] - last[i]);
  }
}

}  // namespace

bool keeps_values(const PlannedGradient& gradient) {
  return gradient.method->traits().keeps_gradients ||
         state_on_host(*gradient.method, gradient) != nullptr;
}

bool defines_update(const PlannedGradient& gradient) {
  const bool has_momentum = compressors::momentum_of(*gradient.method) != 0;
  return keeps_values(gradient) &&
         (gradient.method->traits().defines_update || (has_momentum && !gradient.undoes_momentum));
}

std::shared_ptr<const Compressor> method_without_state(const PlannedGradient& gradient) {
  if (!keeps_values(gradient) || defines_update(gradient)) return gradient.method;
  const Compressor* codec = gradient.method.get();
  while (const auto* around = dynamic_cast<const compressors::AroundMethod*>(codec))
    codec = &around->base();
  const CompressorTraits& traits = codec->traits();
  if (traits.bias == Bias::Unbiased && traits.aggregation != Aggregation::Rounds &&
      codec->make_state(1) == nullptr)
    return {gradient.method, codec};
  return make_compressor(is_finer_than_bytes(*gradient.method) ? "none" : "lean:bits=8");
}

Owed collect_owed(ExchangeState& exchange) {
  checkpoint::Merged merged;
  merged.add(exchange.save());
  Communicator ranks = exchange.communicator();
  const runtime::Velocities::Saved velocities = exchange.velocities().save();
  Owed owed;
  for (const PlannedGradient& gradient : exchange.plan().gradients) {
    const CompressorTraits& traits = gradient.method->traits();
    if (!traits.keeps_gradients || traits.sends_changes) continue;
    std::optional<compressors::SavedBuffers> sums = merged.take(gradient.key);
    if (!sums) continue;
    for (std::size_t a = 0; a < sums->arrays(); ++a) sum_for(gradient, sums->array(a), ranks);
    if (gradient.owner.value_or(ranks.rank()) != ranks.rank()) continue;
    auto& addends = owed[gradient.key];
    addends.emplace_back(sums->array(0).begin(), sums->array(0).end());
    const auto velocity = velocities.find(gradient.key);
    if (velocity == velocities.end() || sums->arrays() < 2) continue;
    std::vector<float> last(gradient.count);
    compressors::to_float(gradient.dtype, velocity->second.data(), last.data(), last.size());
    return_momentum(addends, sums->array(1), last,
                    static_cast<float>(compressors::momentum_of(*gradient.method)));
  }
  return owed;
}

}  // namespace tersum
