// The passes of feedback.hpp.
#pragma once

#include "cuda/twins/feedback.hpp"
#include "cuda/twins/small_residual.cuh"

namespace tersum::gpu::twins {

/// `sum`, unless `given` is a NaN: a GPU's sum forgets the sign of that, and some methods send it.
TERSUM_PASS inline float with_nan_of(float given, float sum) {
  return magnitude_of(given) > kInfinity ? float_of(bits_of(given) | kNan) : sum;
}

void add_residual(tersum::Stream stream, const float* gradient, std::size_t count, float factor,
                  float momentum, const Arrays& arrays) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const float given = gradient[i];
    float sum = given;
    if (arrays.velocity != nullptr) {
      sum += momentum * arrays.velocity[i];
      arrays.velocity_next[i] = finite_or_zero(sum);
    }
    arrays.residual_next[i] = with_nan_of(given, sum + factor * arrays.residual[i]);
  });
}

inline float* sums_of(const Carry& carry) {
  return carry.feedback.kind == Feedback::kSmall ? reinterpret_cast<float*>(carry.room)
                                                 : carry.arrays.residual_next;
}

float* to_send(const Carry& carry) {
  float* const sums = sums_of(carry);
  const float* const gradient = carry.gradient;
  const Arrays arrays = carry.arrays;
  const float factor = carry.feedback.sent;
  if (carry.feedback.kind == Feedback::kSmall) {
    const auto* const blocks = reinterpret_cast<const SmallBlock*>(arrays.residual);
    for_each(carry.stream, carry.count, [=] TERSUM_PASS(std::size_t i) {
      const float residual = blocks[i / SmallBlock::kCount].at(i % SmallBlock::kCount);
      sums[i] = with_nan_of(gradient[i], gradient[i] + factor * residual);
    });
  } else if (carry.feedback.kind == Feedback::kChanges) {
    for_each(carry.stream, carry.count, [=] TERSUM_PASS(std::size_t i) {
      sums[i] = with_nan_of(gradient[i], gradient[i] - arrays.residual[i]);
      arrays.velocity_next[i] = arrays.velocity[i];  // for a rank that gets no result
    });
  } else {
    add_residual(carry.stream, gradient, carry.count, factor, carry.feedback.momentum, arrays);
  }
  return sums;
}

/// Rounds the next residual to 8 bits. The room holds it, or with `has_arrived` what arrives.
inline void keep_small(const Carry& carry, bool has_arrived) {
  constexpr std::size_t kCount = SmallBlock::kCount;
  const float *const gradient = carry.gradient, *const room = sums_of(carry);
  const auto* const blocks = reinterpret_cast<const SmallBlock*>(carry.arrays.residual);
  auto* const next = reinterpret_cast<SmallBlock*>(carry.arrays.residual_next);
  const std::size_t count = carry.count;
  const float factor = carry.feedback.kept;
  const bool drops = has_arrived && carry.feedback.drops;
  const Draws draws(carry.context, Purpose::Residual);
  for_each(carry.stream, groups_of(count, kCount), [=] TERSUM_PASS(std::size_t b) {
    const std::size_t first = b * kCount, size = size_of_group(b, count, kCount);
    float rest[kCount] = {};
    for (std::size_t j = 0; j < kCount; ++j) {
      if (j >= size) continue;
      const float given = room[first + j];
      const float sum = has_arrived ? gradient[first + j] + factor * blocks[b].at(j) : given;
      rest[j] = finite_or_zero(has_arrived && !drops ? sum - given : sum);
    }
    SmallBlock block = SmallBlock::of(rest, size, draws, first);
    for (std::size_t j = 0; j < kCount; ++j)
      if (drops && j < size && room[first + j] != 0) block.codes[j] = 0;
    next[b] = block;
  });
}

void carry_over(const Carry& carry, const std::function<void(const Target&)>& arrive) {
  const Feedback feedback = carry.feedback;
  const Arrays arrays = carry.arrays;
  const bool of_changes = feedback.kind == Feedback::kChanges;
  arrive({sums_of(carry), Target::kSet, nullptr, of_changes ? nullptr : arrays.velocity_next});
  if (feedback.kind == Feedback::kSmall) return keep_small(carry, true);
  // To add the sum up once more takes no memory of the gradient's size.
  const float* const gradient = carry.gradient;
  for_each(carry.stream, carry.count, [=] TERSUM_PASS(std::size_t i) {
    float& next = arrays.residual_next[i];
    if (of_changes) {
      next = finite_or_zero(arrays.residual[i] + next);
      return;
    }
    float sum = gradient[i];
    if (arrays.velocity != nullptr) sum += feedback.momentum * arrays.velocity[i];
    next = finite_or_zero(sum + feedback.kept * arrays.residual[i] - next);
  });
}

void carry_rest(const Carry& carry) {
  if (carry.feedback.kind == Feedback::kSmall) return keep_small(carry, false);
  zero_nonfinite(carry.stream, carry.arrays.residual_next, carry.count);
}

void receive_changes(tersum::Stream stream, float* result, std::size_t count,
                     const Arrays& arrays) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    result[i] += arrays.velocity[i];
    arrays.velocity_next[i] = finite_or_zero(result[i]);
  });
}

void scale_arrays(tersum::Stream stream, const Arrays& arrays, std::size_t count, float factor,
                  bool is_small) {
  if (!is_small) {
    for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
      arrays.residual_next[i] = finite_or_zero(factor * arrays.residual[i]);
      if (arrays.velocity != nullptr)
        arrays.velocity_next[i] = finite_or_zero(factor * arrays.velocity[i]);
    });
    return;
  }
  constexpr std::size_t kCount = SmallBlock::kCount;
  const auto* const blocks = reinterpret_cast<const SmallBlock*>(arrays.residual);
  auto* const next = reinterpret_cast<SmallBlock*>(arrays.residual_next);
  const Draws draws({}, Purpose::Residual);
  for_each(stream, groups_of(count, kCount), [=] TERSUM_PASS(std::size_t b) {
    const std::size_t size = size_of_group(b, count, kCount);
    float values[kCount] = {};
    for (std::size_t j = 0; j < kCount; ++j)
      if (j < size) values[j] = finite_or_zero(factor * blocks[b].at(j));
    next[b] = SmallBlock::of(values, size, draws, b * kCount);
  });
}

}  // namespace tersum::gpu::twins
