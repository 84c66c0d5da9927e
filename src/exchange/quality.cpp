#include "src/exchange/quality.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <utility>

#include "compressors/kernels/convert.hpp"
#include "compressors/state/step_buffers.hpp"

namespace tersum {
namespace quality {
namespace {

constexpr std::size_t kSampleCount = 4096, kSampleBytes = kSampleCount * sizeof(float);
// A turn has so many gradients at most, and no more elements than this unless it has one.
constexpr std::size_t kGradientsOfTurn = 64, kElementsOfTurn = 4 << 20;
constexpr int kPauseFactor = 250;

double norm_of(std::span<const float> values) {
  double sum = 0;
  for (const float value : values) sum += static_cast<double>(value) * static_cast<double>(value);
  return std::sqrt(sum);
}

}  // namespace
}  // namespace quality

std::unique_ptr<QualitySampler> QualitySampler::make(const ExchangePlan& plan,
                                                     ExchangeMemory& memory, Counters& counters) {
  std::vector<std::size_t> compressed;
  for (std::size_t i = 0; i < plan.gradients.size(); ++i) {
    const PlannedGradient& gradient = plan.gradients[i];
    if (gradient.count > 0 && gradient.method->traits().name != "none") compressed.push_back(i);
  }
  if (compressed.empty()) return nullptr;
  return std::make_unique<QualitySampler>(plan, memory, counters, std::move(compressed));
}

QualitySampler::QualitySampler(const ExchangePlan& plan, ExchangeMemory& memory, Counters& counters,
                               std::vector<std::size_t> compressed)
    : plan_(plan), memory_(memory), counters_(counters), compressed_(std::move(compressed)) {
  const std::size_t bytes =
      std::min(compressed_.size(), quality::kGradientsOfTurn) * quality::kSampleBytes;
  if (memory.device() == nullptr) own_room_.resize(bytes);
  room_ = memory.device() == nullptr ? own_room_.data() : memory.device()->allocate_pinned(bytes);
}

void QualitySampler::begin_turn(std::uint64_t round) {
  round_ = round;
  const std::size_t most = std::min(compressed_.size(), quality::kGradientsOfTurn);
  for (std::size_t elements = 0; turn_.size() < most; next_ = (next_ + 1) % compressed_.size()) {
    elements += plan_.gradients[compressed_[next_]].count;
    if (!turn_.empty() && elements > quality::kElementsOfTurn) break;
    turn_.push_back({compressed_[next_], room_ + turn_.size() * quality::kSampleBytes});
  }
}

void QualitySampler::take(std::uint64_t round, std::span<const Submission> bucket, Stream stream) {
  const bool begins_round = std::exchange(last_seen_, round) != round;
  if (begins_round && turn_.empty() && Clock::now() >= due_) begin_turn(round);
  if (round != round_) return;
  for (Sample& sample : turn_) {
    const auto given = std::ranges::find(bucket, sample.gradient, &Submission::gradient);
    if (given == bucket.end()) continue;
    const PlannedGradient& gradient = plan_.gradients[sample.gradient];
    sample.count = std::min(gradient.count, quality::kSampleCount);
    const std::size_t bytes = sample.count * element_bytes(gradient.dtype);
    const std::size_t window = (round * 7919 + 1) % (gradient.count / sample.count);
    const std::byte* const from = static_cast<const std::byte*>(given->data) + window * bytes;
    if (gradient.on_device()) {
      memory_.device()->copy_to_pinned(sample.room, from, bytes, stream);
    } else {
      std::memcpy(sample.room, from, bytes);
    }
  }
}

void QualitySampler::evaluate() {
  const auto begun = Clock::now();
  for (const Sample& sample : std::exchange(turn_, {})) {
    if (sample.count == 0) continue;
    counters_.set_quality(plan_.gradients[sample.gradient].key,
                          {error_of(sample), residual_of(sample.gradient)});
  }
  const auto now = Clock::now();
  due_ = now + (now - begun) * quality::kPauseFactor;
}

/// Of the method alone, with a residual of zero.
std::optional<double> QualitySampler::error_of(const Sample& sample) const {
  const PlannedGradient& gradient = plan_.gradients[sample.gradient];
  const Compressor& method = *gradient.method;
  if (method.traits().aggregation == Aggregation::Rounds) return std::nullopt;  // needs all ranks
  std::vector<float> values(sample.count), decoded(sample.count);
  compressors::to_float(gradient.dtype, sample.room, values.data(), sample.count);
  const double norm = quality::norm_of(values);
  if (norm == 0 || !std::isfinite(norm)) return norm;
  const SliceContext context{plan_.seed, method.traits().dense_steps + round_, gradient.name_hash};
  std::vector<std::byte> payload(method.max_payload_bytes(sample.count));
  const auto state = method.make_state(sample.count);
  payload.resize(method.compress(values, context, state.get(), payload));
  method.decompress(payload, context, decoded);
  for (std::size_t i = 0; i < values.size(); ++i) values[i] -= decoded[i];
  return quality::norm_of(values) / norm;
}

std::optional<double> QualitySampler::residual_of(std::size_t gradient) const {
  const CompressorTraits& traits = plan_.gradients[gradient].method->traits();
  const CompressorState* const state = memory_.state(gradient);
  if (state == nullptr || !traits.keeps_gradients || traits.sends_changes) return std::nullopt;
  compressors::SavedBuffers saved(state->save());
  if (saved.arrays() == 0) return std::nullopt;
  return quality::norm_of(saved.array(0));
}

}  // namespace tersum
