// What every registered compressor claims about its error, and what feedback makes of it.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

class CompressorError : public testing::TestWithParam<std::string> {
 protected:
  std::shared_ptr<const Compressor> compressor_ = make_compressor(GetParam());
  const CompressorTraits& traits_ = compressor_->traits();
  /// The first step with feedback is that without.
  const bool has_feedback_ = GetParam().find("+ef") != std::string::npos;
};

// Deterministic methods in every single case, randomised ones on average over many steps.
TEST_P(CompressorError, ContractiveMethodsLoseLessThanTheInput) {
  if (traits_.bias != Bias::Contractive || has_feedback_) GTEST_SKIP() << "claims something else";
  const std::size_t count = 1000;
  std::vector<Floats> inputs = {gaussian(count, 1), Floats(count, 0.7f), gaussian(count, 2, 1e-3f)};
  Floats one_hot(count, 0.0f);
  one_hot[321] = -4.0f;
  inputs.push_back(one_hot);
  Floats decaying(count);
  for (std::size_t i = 0; i < count; ++i) decaying[i] = 1.0f / static_cast<float>(i + 1);
  inputs.push_back(decaying);
  const std::size_t steps = traits_.randomised ? 2000 : 1;
  for (const Floats& x : inputs) {
    double lost = 0;
    for (std::size_t step = 0; step < steps; ++step) {
      lost += squared_distance(round_trip(*compressor_, x, {.step = step}), x);
    }
    EXPECT_LT(lost / static_cast<double>(steps), squared_norm(x));
  }
}

// Per coordinate: the mean of T draws within z = 5.5 of its own deviation (1000 coordinates), plus
// what 16-bit draws can be off.
TEST_P(CompressorError, UnbiasedMethodsAreRightOnAverage) {
  if (traits_.bias != Bias::Unbiased || has_feedback_) GTEST_SKIP() << "claims something else";
  const std::size_t count = 1000;
  const Floats x = gaussian(count, 3);
  const std::size_t trials = traits_.randomised ? 3000 : 1;
  std::vector<double> sum(count), squares(count);
  double jump = 0;
  for (std::size_t trial = 0; trial < trials; ++trial) {
    const Floats decoded = round_trip(*compressor_, x, {.seed = 77, .step = trial, .rank = 2});
    for (std::size_t i = 0; i < count; ++i) {
      const double error = static_cast<double>(decoded[i]) - x[i];
      sum[i] += error;
      squares[i] += error * error;
      jump = std::max(jump, std::fabs(error));
    }
  }
  const double t = static_cast<double>(trials);
  // What is sent of one element may be as large as what is sent of any other.
  for (std::size_t i = 0; i < count; ++i) {
    const double mean = sum[i] / t;
    // An event that never came up in T trials has probability below 9 / T or so.
    const double variance = squares[i] / t + 9.0 / t * (jump * jump + 1e-3);
    EXPECT_LE(std::fabs(mean), 5.5 * std::sqrt(traits_.randomised ? variance / t : 0) + 1e-4) << i;
  }
}

/// Methods whose state is one residual, what has not been sent of all that was given.
bool has_residual(const std::string& spec) {
  return spec.ends_with("+ef") || spec.starts_with("adacomp");
}

TEST_P(CompressorError, FeedbackLosesNothing) {
  const std::size_t count = 2000;
  const auto state = compressor_->make_state(count);
  if (!has_residual(GetParam())) GTEST_SKIP() << "has no residual, or changes it";
  Floats given(count, 0.0f);
  Floats received(count, 0.0f);
  for (unsigned step = 0; step < 20; ++step) {
    const Floats gradient = gaussian(count, step);
    for (std::size_t i = 0; i < count; ++i) given[i] += gradient[i];
    const SliceContext context{.step = step};
    compressor_->decompress_add(encode(*compressor_, gradient, context, state.get()), context, 1.0f,
                                received);
    state->commit();
  }
  const Bytes saved = state->save();
  Floats residual(count);
  std::memcpy(residual.data(), saved.data() + 16, count * sizeof(float));
  for (std::size_t i = 0; i < count; ++i) {
    // Rounding: 60 additions of numbers that are mostly below 64 or so.
    EXPECT_NEAR(received[i] + residual[i], given[i],
                1e-4f + 1e-5f * (std::fabs(received[i]) + std::fabs(residual[i])));
  }
}

/// The number behind `key=` in a spec.
double parameter(const std::string& spec, const std::string& key) {
  return std::stod(spec.substr(spec.find(key + "=") + key.size() + 1));
}

/// docs/design/methods.md, "When the residual arrives": how much of `before` may be left after `steps`
/// steps without gradients, by the largest element and by the norm.
void expect_little_left(const Compressor& compressor, const Floats& before, const Floats& after,
                        double steps) {
  const std::string spec = compressor.spec();
  const double share = std::sqrt(squared_norm(after) / squared_norm(before));
  const double top = largest(after) / largest(before);
  const double count = static_cast<double>(before.size());
  if (spec.find('|') != std::string::npos || spec.find("hadamard") != std::string::npos ||
      spec.starts_with("adacomp")) {
    EXPECT_LE(share, 1.1);
  } else if (spec.starts_with("topk")) {
    const bool by_ratio = spec.find("ratio") != std::string::npos;
    const double kept = by_ratio ? parameter(spec, "ratio") * count : parameter(spec, "k");
    if (steps * kept >= count) {
      EXPECT_EQ(share, 0);
    }
  } else if (spec.starts_with("randomk:")) {
    const double kept = static_cast<double>(compressor.max_payload_bytes(before.size()) - 16) / 4;
    EXPECT_NEAR(share * share, std::pow(1 - kept / count, steps), 0.1);
  } else if (spec.starts_with("fp16") || spec.starts_with("bf16")) {
    EXPECT_LE(largest(after), 0x1p-25);
  } else if (spec.starts_with("qint")) {
    const double levels = std::pow(2, parameter(spec, "bits") - 1) - 1;
    const bool nearest = spec.find("nearest") != std::string::npos;
    EXPECT_LE(top, 1.001 * std::pow(nearest ? 2 * levels : levels, -steps));
  } else if (spec.starts_with("sign")) {
    EXPECT_LE(share, 1.001 * std::pow(1 - 1 / parameter(spec, "block"), steps / 2));
  } else {
    EXPECT_LE(share, 1.001);
  }
}

TEST_P(CompressorError, ResidualsArriveWhenNothingElseDoes) {
  const std::size_t count = 2000;
  const auto state = compressor_->make_state(count);
  if (!has_residual(GetParam())) GTEST_SKIP() << "has no residual, or changes it";
  const auto residual = [&] {
    Floats values(count);
    std::memcpy(values.data(), state->save().data() + 16, count * sizeof(float));
    return values;
  };
  unsigned step = 0;
  const auto run = [&](const Floats& gradient, unsigned steps) {
    for (unsigned i = 0; i < steps; ++i) {
      encode(*compressor_, gradient, {.step = step++}, state.get());
      state->commit();
    }
  };
  Floats one_hot(count, 0.0f);
  one_hot[321] = -4.0f;
  for (const Floats& gradient : {gaussian(count, 1), one_hot}) {
    run(gradient, 5);
    const Floats before = residual();
    if (squared_norm(before) == 0) continue;
    run(Floats(count, 0.0f), 3);
    expect_little_left(*compressor_, before, residual(), 3);
    run(Floats(count, 0.0f), 57);
    expect_little_left(*compressor_, before, residual(), 60);
  }
}

TEST_P(CompressorError, StateResumesFromItsBytes) {
  const std::size_t count = 1500;
  const auto state = compressor_->make_state(count);
  if (!state) GTEST_SKIP() << "has no state";
  for (unsigned step = 0; step < 3; ++step) {
    encode(*compressor_, gaussian(count, step), {.step = step}, state.get());
    state->commit();
  }
  const auto resumed = compressor_->make_state(count);
  encode(*compressor_, gaussian(count, 50), {}, resumed.get());  // must be forgotten
  resumed->load(state->save());
  EXPECT_EQ(resumed->save(), state->save());
  for (unsigned step = 3; step < 6; ++step) {
    const Floats gradient = gaussian(count, step);
    EXPECT_EQ(encode(*compressor_, gradient, {.step = step}, resumed.get()),
              encode(*compressor_, gradient, {.step = step}, state.get()));
    resumed->commit();
    state->commit();
  }
}

TEST_P(CompressorError, RollbackForgetsTheStep) {
  const std::size_t count = 1500;
  const auto state = compressor_->make_state(count);
  if (!state) GTEST_SKIP() << "has no state";
  encode(*compressor_, gaussian(count, 1), {}, state.get());
  state->commit();
  const Bytes before = state->save();
  const Bytes payload = encode(*compressor_, gaussian(count, 2), {.step = 1}, state.get());
  state->rollback();
  EXPECT_EQ(state->save(), before);
  EXPECT_EQ(encode(*compressor_, gaussian(count, 2), {.step = 1}, state.get()), payload);
}

TEST_P(CompressorError, StateOfAnEmptyGradientWorks) {
  const auto state = compressor_->make_state(0);
  encode(*compressor_, Floats(), {}, state.get());
  if (!state) return;
  state->commit();
  state->load(state->save());
}

// The owner of a shard must be able to decode and encode what the ranks send.
TEST_P(CompressorError, ReducerSpeaksTheSameFormat) {
  const auto reducer = compressor_->reducer();
  if (!reducer) return;
  EXPECT_EQ(reducer->traits().wire_id, traits_.wire_id);
  EXPECT_EQ(reducer->traits().block_count, traits_.block_count);
  if (traits_.name == "lean" && !compressor_->make_state(1)) {  // its sums get one bit more
    EXPECT_EQ(reducer->max_payload_bytes(1280), compressor_->max_payload_bytes(1280) + 1280 / 8);
    return;
  }
  EXPECT_EQ(reducer->max_payload_bytes(1234), compressor_->max_payload_bytes(1234));
  const Floats x = gaussian(1234, 1);
  const SliceContext context{.rank = kReducerRank};
  const Bytes payload = encode(*reducer, x, context);
  EXPECT_EQ(bits(decode(*compressor_, payload, 1234, context)),
            bits(decode(*reducer, payload, 1234, context)));
}

INSTANTIATE_TEST_SUITE_P(AllCompressors, CompressorError, testing::ValuesIn(all_specs()),
                         [](const auto& spec) { return test_name(spec.param); });

}  // namespace
}  // namespace tersum::test
