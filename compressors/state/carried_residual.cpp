#include "compressors/state/carried_residual.hpp"

#include <algorithm>
#include <array>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {
namespace {

// Arrays of the state.
constexpr std::size_t kResidual = 0;
constexpr std::size_t kVelocity = 1;

// Larger residuals do not stay in the cache until the next step: a model has many of them.
constexpr std::size_t kMostInCache = std::size_t{1} << 15;

}  // namespace

std::unique_ptr<CompressorState> CarriedInFull::make_state(std::size_t count,
                                                           const FeedbackFactors& factors,
                                                           std::unique_ptr<CompressorState> inner) {
  return std::make_unique<StepBuffers>(factors.momentum ? 2 : 1, count, std::move(inner));
}

CarriedInFull::CarriedInFull(CompressorState* state, const std::string& spec,
                             std::span<const float> input, const SliceContext& context,
                             const FeedbackFactors& factors)
    : state_(checked_state<StepBuffers>(state, spec, context.offset, input.size())),
      input_(input),
      offset_(context.offset),
      factors_(factors),
      past_cache_(state_.count() > kMostInCache) {}

void CarriedInFull::add(std::size_t first, float factor, std::span<float> out) {
  const std::size_t at = offset_ + first;
  const float* gradient = input_.data() + first;
  if (factors_.momentum) {
    float* const velocity = state_.next(kVelocity, at);
    kernels::add(gradient, *factors_.momentum, state_.current(kVelocity, at), velocity, out.size());
    gradient = velocity;
  }
  kernels::add(gradient, factor, state_.current(kResidual, at), out.data(), out.size());
}

void CarriedInFull::keep(std::size_t first, std::span<const float> sum, const float* arrived) {
  float* const next = state_.next(kResidual, offset_ + first);
  if (arrived != nullptr && factors_.kept != factors_.sent) {
    add(first, factors_.kept, {next, sum.size()});
    sum = {next, sum.size()};
  }
  kernels::subtract_finite(sum.data(), arrived, next, sum.size(),
                           past_cache_ && next != sum.data());
  if (factors_.momentum)
    kernels::zero_nonfinite(state_.next(kVelocity, offset_ + first), sum.size());
}

void CarriedInFull::drop(std::size_t index) {
  *state_.next(kResidual, offset_ + index) = 0;
}

std::optional<PlainSum> CarriedInFull::plain_sum(std::size_t first) {
  if (factors_.momentum) return std::nullopt;
  const std::size_t at = offset_ + first;
  return PlainSum{input_.data() + first, state_.current(kResidual, at),
                  factors_.sent,         state_.next(kResidual, at),
                  past_cache_,           factors_.kept};
}

std::span<float> CarriedInFull::room() noexcept {
  return {state_.next(kResidual, offset_), input_.size()};
}

std::span<float> CarriedInFull::velocity() noexcept {
  if (!factors_.momentum) return {};
  return {state_.next(kVelocity, offset_), input_.size()};
}

void CarriedInFull::finish() {
  if (past_cache_) kernels::finish_past_cache();
  state_.mark_written(offset_, input_.size());
}

std::unique_ptr<CompressorState> CarriedInSmall::make_state(
    std::size_t count, const FeedbackFactors&, std::unique_ptr<CompressorState> inner) {
  return std::make_unique<SmallResidual>(count, std::move(inner));
}

CarriedInSmall::CarriedInSmall(CompressorState* state, const std::string& spec,
                               std::span<const float> input, const SliceContext& context,
                               const FeedbackFactors& factors)
    : state_(checked_state<SmallResidual>(state, spec, context.offset, input.size())),
      input_(input),
      context_(context),
      factors_(factors) {}

void CarriedInSmall::add(std::size_t first, float factor, std::span<float> out) {
  state_.read(context_.offset + first, out);
  kernels::add(input_.data() + first, factor, out.data(), out.data(), out.size());
}

void CarriedInSmall::keep(std::size_t first, std::span<const float> sum, const float* arrived) {
  std::array<float, kChunk> rest;
  for (std::size_t done = 0; done < sum.size(); done += kChunk) {
    const std::size_t count = std::min(kChunk, sum.size() - done);
    kernels::subtract_finite(sum.data() + done, arrived == nullptr ? nullptr : arrived + done,
                             rest.data(), count, false);
    state_.write(context_.offset + first + done, std::span(rest).first(count), context_);
  }
}

void CarriedInSmall::drop(std::size_t index) {
  state_.clear(context_.offset + index);
}

std::span<float> CarriedInSmall::room() {
  room_.resize(input_.size());
  return room_;
}

void CarriedInSmall::finish() {
  state_.mark_written(context_.offset, input_.size());
}

}  // namespace tersum::compressors
