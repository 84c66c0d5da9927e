#include "src/exchange/quality.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <utility>

#include "compressors/kernels/convert.hpp"
#include "compressors/rules.hpp"
#include "compressors/state/step_buffers.hpp"
#include "compressors/wire/hash.hpp"
#include "compressors/wire/wire_ids.hpp"

namespace tersum {
namespace quality {
namespace {

constexpr std::size_t kSampleCount = 4096, kSampleColumns = 64;
constexpr std::size_t kSamplesOfTurn = 64;
/// The rounds between two sweeps double from the first of these to the second.
constexpr std::uint64_t kShortestPause = 8, kLongestPause = 64;
/// The weight of all earlier samples of a parameter beside a new one.
constexpr double kKept = 0.75;
/// No line rests on fewer elements.
constexpr double kLeastEvidence = 512;
/// Reading residuals passes over them, so its pauses are so many times as long as its work.
constexpr int kPauseFactor = 250;
constexpr std::size_t kResidualsOfTurn = std::size_t{4} << 20U;

/// Returns a number below `choices` that differs from sweep to sweep, and between parameters.
std::size_t pick(std::uint64_t sweep, std::string_view name, std::size_t choices) {
  return runtime::mix(compressors::key_hash(name), sweep) % choices;
}

/// Returns a compressor with more bits than `method`, whose error follows each element's own size.
/// From 3 bits on, `lean` covers about the range of fp8 by itself.
std::string_view finer_than(const Compressor& method) {
  const bool is_lean = method.traits().wire_id == compressors::wire_id::kLean;
  const std::size_t bits = 8 * method.max_payload_bytes(kSampleCount) / kSampleCount;
  return bits < (is_lean ? 3 : 8) ? "fp8" : "bf16";
}

}  // namespace
}  // namespace quality

std::unique_ptr<QualitySampler> QualitySampler::make(const ExchangePlan& plan,
                                                     ExchangeMemory& memory, QualityRecord& record,
                                                     bool has_metrics, const Logger* log) {
  if (!has_metrics && !plan.counts_steps) return nullptr;
  try {
    std::unique_ptr<QualitySampler> made(
        new QualitySampler(plan, memory, record, has_metrics, plan.counts_steps ? log : nullptr));
    if (made->parameters_.empty()) made.reset();
    return made;
  } catch (const Error& error) {  // The other ranks would not hear of it, and no result needs it.
    if (error.code() != Code::OutOfMemory) throw;
    return nullptr;
  }
}

QualitySampler::QualitySampler(const ExchangePlan& plan, ExchangeMemory& memory,
                               QualityRecord& record, bool has_metrics, const Logger* log)
    : plan_(plan), memory_(memory), record_(record), has_metrics_(has_metrics), log_(log) {
  std::unordered_map<std::string, std::size_t> places;
  std::size_t element = 0;
  for (std::size_t g = 0; g < plan.gradients.size(); ++g) {
    const CompressorTraits& traits = plan.gradients[g].method->traits();
    // Nobody calls a plug-in's code once more unless the user has asked for the metrics.
    const bool has_noise = traits.aggregation != Aggregation::Rounds &&
                           traits.wire_id < compressors::wire_id::kFirstOutOfTree;
    if (traits.wire_id == compressors::wire_id::kNone || !(has_noise || has_metrics)) continue;
    add_runs(g, places);
    element = std::max(element, element_bytes(plan.gradients[g].dtype));
  }
  if (parameters_.empty()) return;
  sample_bytes_ = quality::kSampleCount * element;
  const std::size_t bytes = std::min(parameters_.size(), quality::kSamplesOfTurn) * sample_bytes_;
  if (memory.device() == nullptr) own_room_.resize(bytes);
  room_ = memory.device() == nullptr ? own_room_.data() : memory.device()->allocate_pinned(bytes);
}

void QualitySampler::add_runs(std::size_t gradient,
                              std::unordered_map<std::string, std::size_t>& places) {
  const PlannedGradient& planned = plan_.gradients[gradient];
  auto matrix = planned.matrices.begin();
  std::size_t offset = 0;
  const auto add = [&](const GradientSegment& segment) {
    Matrix run{std::exchange(offset, offset + segment.count), segment.count};
    if (matrix != planned.matrices.end() && matrix->offset < offset) run = *matrix++;
    if (run.count == 0) return;
    const auto [place, is_new] = places.try_emplace(segment.name, parameters_.size());
    if (is_new) parameters_.push_back({segment.name, {}});
    parameters_[place->second].runs.push_back({run, gradient});
  };
  if (planned.segments.empty()) add({planned.key, planned.count});
  std::ranges::for_each(planned.segments, add);
}

void QualitySampler::begin_turn(std::uint64_t round) {
  if (next_ == 0) {
    if (round < next_sweep_) return;
    next_sweep_ = round + std::clamp(round, quality::kShortestPause, quality::kLongestPause);
    ++sweeps_;
  }
  round_ = round;
  for (; next_ < parameters_.size() && turn_.size() < quality::kSamplesOfTurn; ++next_) {
    Parameter& parameter = parameters_[next_];
    const Run& run = parameter.runs[(sweeps_ - 1) % parameter.runs.size()];
    turn_.push_back({&parameter, &run, room_ + turn_.size() * sample_bytes_});
  }
  next_ %= parameters_.size();
}

void QualitySampler::take(std::uint64_t round, std::span<const Submission> bucket, Stream stream) {
  const bool begins_round = std::exchange(last_seen_, round) != round;
  if (begins_round && turn_.empty()) begin_turn(round);
  if (round != round_) return;
  for (Sample& sample : turn_) {
    const auto given = std::ranges::find(bucket, sample.run->gradient, &Submission::gradient);
    if (given != bucket.end()) copy(sample, static_cast<const std::byte*>(given->data), stream);
  }
}

/// A sample of a matrix is some columns of a whole tile, so that it gets their scales.
void QualitySampler::copy(Sample& sample, const std::byte* gradient, Stream stream) {
  const Run& run = *sample.run;
  const PlannedGradient& planned = plan_.gradients[run.gradient];
  const std::size_t row =
      run.columns != 0 ? run.columns : std::min(run.count, quality::kSampleCount);
  const std::size_t width = run.columns != 0 ? std::min(row, quality::kSampleColumns) : row;
  const std::size_t most_rows =
      run.columns != 0 ? quality::kSampleCount / quality::kSampleColumns : 1;
  const std::size_t rows = std::min(run.count / row, most_rows), bands = row / width;
  const std::size_t window =
      quality::pick(sweeps_, sample.parameter->name, run.count / row / rows * bands);
  const std::size_t first = run.offset + window / bands * rows * row + window % bands * width;
  const std::size_t element = element_bytes(planned.dtype);
  const std::byte* const from = gradient + first * element;
  if (planned.on_device()) {
    memory_.device()->copy_to_pinned(sample.room, from, width * element, rows, row * element,
                                     stream);
  } else {
    for (std::size_t r = 0; r < rows; ++r)
      std::memcpy(sample.room + r * width * element, from + r * row * element, width * element);
  }
  sample.count = rows * width;
  sample.columns = run.columns != 0 ? static_cast<std::uint32_t>(width) : 0;
}

void QualitySampler::evaluate(bool with_residuals) {
  for (const Sample& sample : std::exchange(turn_, {})) {
    if (sample.count == 0) continue;
    add_noise(sample);
    report(sample);
  }
  if (with_residuals) record_residuals();
}

/// It is that of the method alone, with a residual of zero. If elements and errors are normal, the
/// two sums are in the ratio of their standard deviations, and no element can outweigh another.
void QualitySampler::add_noise(const Sample& sample) const {
  const PlannedGradient& gradient = plan_.gradients[sample.run->gradient];
  const Compressor& method = *gradient.method;
  if (method.traits().aggregation == Aggregation::Rounds) return;  // needs all ranks
  if (!compressors::all_finite(gradient.dtype, sample.room, sample.count)) return;
  std::vector<float> values(sample.count), decoded(sample.count);
  compressors::to_float(gradient.dtype, sample.room, values.data(), sample.count);
  const SliceContext context{.seed = plan_.seed,
                             .step = method.traits().dense_steps + round_,
                             .key = gradient.name_hash,
                             .columns = sample.columns};
  std::vector<std::byte> payload(method.payload_room(sample.count, sample.columns));
  const auto state = method.make_state(sample.count);
  payload.resize(method.compress(values, context, state.get(), payload));
  method.decompress(payload, context, decoded);
  double signal = 0, elements = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (values[i] == 0) continue;
    const double value = values[i], error = static_cast<double>(decoded[i]) - value;
    if (std::isfinite(error)) signal += value * value / (value * value + error * error);
    ++elements;
  }
  Parameter& parameter = *sample.parameter;
  if (elements == 0) return;
  parameter.signal = quality::kKept * parameter.signal + signal;
  parameter.noise = quality::kKept * parameter.noise + (elements - signal);
}

void QualitySampler::report(const Sample& sample) const {
  const Parameter& parameter = *sample.parameter;
  if (parameter.noise + parameter.signal == 0) return;
  const double ratio = parameter.noise / parameter.signal;
  record_.set_noise(parameter.name, ratio);
  const Compressor& method = *plan_.gradients[sample.run->gradient].method;
  // A sparse method is meant to leave most elements out.
  if (log_ == nullptr || method.traits().sparse || !(ratio > 1) ||
      parameter.noise + parameter.signal < quality::kLeastEvidence ||
      !record_.may_tell_of(parameter.name))
    return;
  log_->warn(fmt::format(
      "the compression noise of {} is {:.1f} times the gradient in a sample of {}, so Adam would "
      "train this parameter more slowly. To give it more bits, set "
      "TERSUM_COMPRESSOR_RULES='{}={}', or put this rule before your existing rules",
      method.spec(), ratio, parameter.name, compressors::glob_for(parameter.name),
      quality::finer_than(method)));
}

void QualitySampler::record_residuals() {
  const auto begun = Clock::now();
  std::size_t elements = 0;
  for (std::size_t seen = 0; seen < plan_.gradients.size() && elements < quality::kResidualsOfTurn;
       ++seen) {
    const std::size_t gradient = next_residual_++ % plan_.gradients.size();
    const CompressorTraits& traits = plan_.gradients[gradient].method->traits();
    const CompressorState* const state = memory_.state(gradient);
    if (state == nullptr || !traits.keeps_gradients || traits.sends_changes) continue;
    compressors::SavedBuffers saved(state->save());
    if (saved.arrays() == 0) continue;
    elements += saved.count();
    double sum = 0;
    for (const double value : saved.array(0)) sum += value * value;
    record_.set_residual_norm(plan_.gradients[gradient].key, std::sqrt(sum));
  }
  const auto now = Clock::now();
  residuals_due_ = now + (now - begun) * quality::kPauseFactor;
}

}  // namespace tersum
