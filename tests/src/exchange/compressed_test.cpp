// Every registered compressor through the exchange: replicas agree to the bit, and with a reference
// that simulates all ranks one after the other.
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <string>
#include <vector>

#include "harness/marks.hpp"
#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

double norm(const std::vector<float>& values) {
  double sum = 0;
  for (float v : values) sum += static_cast<double>(v) * v;
  return std::sqrt(sum);
}

void expect_reference(const std::vector<std::vector<Tensors>>& results, const std::string& spec,
                      const Model& model, int ranks, std::uint64_t steps, std::uint64_t seed,
                      ReduceOp op = ReduceOp::Average) {
  std::vector<SerialExchange> serial;
  for (const Gradient& g : model) serial.emplace_back(spec, g, ranks, seed, op);
  for (std::uint64_t step = 0; step < steps; ++step) {
    const auto inputs = gradients_of_all(model, ranks, step);
    for (std::size_t g = 0; g < model.size(); ++g) {
      const Bytes expected = serial[g].step(each_of(inputs, g));
      for (std::size_t r = 0; r < results.size(); ++r)
        EXPECT_TRUE(same_bytes(results[r][step][g], expected))
            << spec << ": " << model[g].key << ", step " << step << ", rank " << r;
    }
  }
}

class CompressedExchange : public ::testing::TestWithParam<std::tuple<std::string, int>> {
 protected:
  const std::string& spec() const { return std::get<0>(GetParam()); }
  int ranks() const { return std::get<1>(GetParam()); }
};
INSTANTIATE_TEST_SUITE_P(With, CompressedExchange,
                         ::testing::Combine(::testing::ValuesIn(registered_specs()),
                                            ::testing::Values(1, 2, 3, 4)),
                         [](const auto& test) {
                           return spec_name(std::get<0>(test.param)) + "_" +
                                  std::to_string(std::get<1>(test.param));
                         });

MARK_BUT(kLong, "*_3");
TEST_P(CompressedExchange, EqualsTheSerialReferenceOnAllRanks) {
  const Model model = odd_model();
  World world = make_world(ranks());
  const auto results = train(world, model, compressing(spec()), 4);
  expect_reference(results, spec(), model, ranks(), 4, 42);
}

MARK_ONLY(kLong, "*_ef*", "*_1", "*_2", "*_4");
TEST_P(CompressedExchange, ConvertsSixteenBitGradients) {
  World world = make_world(ranks());
  for (DType dtype : {DType::Float16, DType::BFloat16}) {
    const Model model = odd_model(dtype);
    ExchangeOptions options = compressing(spec());
    const auto results = train(world, model, options, 2);
    // Uncompressed gradients are summed in their own dtype, which the dense tests look at.
    if (make_compressor(spec())->traits().name == "none") continue;
    expect_reference(results, spec(), model, ranks(), 2, 42);
  }
}

TEST(CompressedExchange, KeepsTheErrorBelowTheGradientItself) {
  const Model model{gradient("weights", 6000)};
  for (int ranks : {1, 2, 4}) {
    World world = make_world(ranks);
    const auto inputs = each_of(gradients_of_all(model, ranks, 0), 0);
    double largest = 0;
    for (const Bytes& input : inputs)
      largest = std::max(largest, norm(as_floats(DType::Float32, input)));
    const auto mean =
        as_floats(DType::Float32, reduced(DType::Float32, ReduceOp::Average, inputs, 6000));
    for (const std::string& spec : registered_specs()) {
      // Others may send much more than the gradient, and are right on average only.
      if (!make_compressor(spec)->traits().feeds_back) continue;
      const auto results = train(world, model, compressing(spec), 1);
      auto error = as_floats(DType::Float32, results[0][0][0]);
      for (std::size_t i = 0; i < error.size(); ++i) error[i] -= mean[i];
      // A contraction loses at most its input, once at each rank and once more at the owner.
      EXPECT_LE(norm(error), 2 * largest) << spec;
    }
  }
}

TEST(CompressedExchange, SumsInsteadOfAveraging) {
  const Model model = odd_model();
  World world = make_world(3);
  for (const std::string spec :
       {"topk:ratio=0.05+ef", "qint:bits=4+ef", "fp16", "randomk:ratio=0.1"}) {
    ExchangeOptions options = compressing(spec);
    options.op = ReduceOp::Sum;
    const auto results = train(world, model, options, 3);
    expect_reference(results, spec, model, 3, 3, 42, ReduceOp::Sum);
  }
}

TEST(CompressedExchange, ParametersBeyondTheDefaults) {
  const Model model = odd_model();
  World world = make_world(3);
  for (const std::string spec : {"topk:k=1+ef",
                                 "topk:ratio=1",
                                 "qint:bits=2,block=32+ef",
                                 "qint:bits=8,rounding=stochastic+ef",
                                 "sign:block=64+ef+momentum=0.9",
                                 "randomk:ratio=0.3,scale=unbiased",
                                 "randomk:k=5+ef",
                                 "topk:ratio=0.1|qint:bits=4+ef",
                                 "sidco:ratio=0.1|fp8",
                                 "sign+hadamard+ef",
                                 "qint:bits=2+hadamard=unbiased",
                                 "none+lossless",
                                 "fp16+lossless+ef",
                                 "qint:bits=4+ef=int8",
                                 "topk:ratio=0.1+ef+decay=0.9",
                                 "qint:bits=3+ef21",
                                 "topk:ratio=0.1+ef21",
                                 "randomk:ratio=0.1+ef21",
                                 "fp16+ef21",
                                 "sign+ef+warmup=1",
                                 "powersgd+ef=int8+warmup=2"}) {
    const auto results = train(world, model, compressing(spec), 3);
    expect_reference(results, spec, model, 3, 3, 42);
  }
}

TEST(CompressedExchange, AnotherSeedDrawsOtherElements) {
  const Model model{gradient("weights", 5000)};
  World world = make_world(2);
  ExchangeOptions options = compressing("randomk:ratio=0.1");
  const auto first = train(world, model, options, 1);
  options.seed = 43;
  const auto second = train(world, model, options, 1);
  EXPECT_NE(first[0][0][0], second[0][0][0]);
  expect_reference(second, "randomk:ratio=0.1", model, 2, 1, 43);
}

TEST(CompressedExchange, NonFiniteGradientsPassThroughAndAreForgotten) {
  const Model model{gradient("weights", 1000)};
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model,
                              compressing("topk:ratio=0.01+ef"));
    Tensors tensors = gradients_of(model, rank, 0);
    if (rank == 0) store_as(&tensors[0][4 * 17], std::numeric_limits<float>::infinity());
    run_step(exchange, {0}, tensors);
    EXPECT_TRUE(std::isinf(float_at(DType::Float32, tensors[0].data(), 17)));
    for (std::uint64_t step = 1; step < 5; ++step) {
      tensors = gradients_of(model, rank, step);
      run_step(exchange, {0}, tensors);
      for (float v : as_floats(DType::Float32, tensors[0])) EXPECT_TRUE(std::isfinite(v));
    }
  });
}

/// 80,000 is a number in fp32, with which sums are made, and infinite in fp16.
TEST(CompressedExchange, ASumBeyondItsTypeLeavesNoTrace) {
  const Model model{gradient("weights", 1000, DType::Float16)};
  for (const char* spec : {"topk:ratio=0.01+ef", "qint:bits=8+ef"}) {
    World world = make_world(2);
    each_rank(2, [&](int rank) {
      ExchangeOptions options = compressing(spec);
      options.op = ReduceOp::Sum;
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, {0}, tensors);
      const Bytes before = exchange.save();
      tensors = gradients_of(model, rank, 1);
      put(DType::Float16, tensors[0].data(), 17, 40000, 0);
      run_step(exchange, {0}, tensors);
      EXPECT_TRUE(std::isinf(float_at(DType::Float16, tensors[0].data(), 17)));
      const Bytes after = exchange.save();
      ASSERT_EQ(after.size(), before.size());
      constexpr std::size_t kHeader = 64;  // counts steps
      EXPECT_TRUE(std::equal(before.begin() + kHeader, before.end(), after.begin() + kHeader))
          << spec;
    });
  }
}

TEST(CompressedExchange, RulesSizeLimitAndExplicitSpecsChooseTheCompressor) {
  Model model{gradient("conv.bias", 5000), gradient("conv.weight", 5000), gradient("tiny", 10),
              gradient("embed", 5000), gradient("forced", 10)};
  model[4].compressor = "fp16";
  ExchangeOptions options;
  options.compressor = "qint:bits=4";
  options.compressor_rules = "*.bias=none; emb*=topk:ratio=0.5";
  options.compress_min_bytes = 4096;
  World world = make_world(2);
  const auto results = train(world, model, options, 1);
  const char* specs[] = {"none", "qint:bits=4", "none", "topk:ratio=0.5", "fp16"};
  const auto inputs = gradients_of_all(model, 2, 0);
  for (std::size_t g = 0; g < model.size(); ++g) {
    const Bytes expected = SerialExchange(specs[g], model[g], 2).step(each_of(inputs, g));
    EXPECT_TRUE(same_bytes(results[0][0][g], expected)) << model[g].key;
    EXPECT_TRUE(same_bytes(results[1][0][g], expected)) << model[g].key;
  }
}

TEST(CompressedExchange, SendsFewerBytes) {
  const Model model{gradient("weights", 200000)};
  World world = make_world(2);
  const auto sent = [&](const std::string& spec) {
    std::vector<std::uint64_t> bytes(2);
    each_rank(2, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(world[r], model, compressing(spec));
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, {0}, tensors);
      bytes[r] = exchange.statistics().sent_bytes;
    });
    EXPECT_EQ(bytes[0], bytes[1]);
    return bytes[0];
  };
  const auto dense = sent("none");
  EXPECT_GE(dense, 200000u * 4);
  EXPECT_LT(sent("qint:bits=4"), dense / 6);
  EXPECT_LT(sent("topk:ratio=0.01"), dense / 40);
  EXPECT_LT(sent("fp16"), dense * 11 / 20);
}

// The payload of a tenth of the elements, sent to 39 ranks, is five times the gradient.
MARK(kLong);
TEST(CompressedExchange, NeverSendsMoreThanADenseExchange) {
  const Model model{gradient("weights", 20000), gradient("biases", 3000)};
  for (const int ranks : {2, 3, 7, 16, 40}) {
    World world = make_world(ranks);
    for (const std::string spec :
         {"topk:ratio=0.001", "topk:ratio=0.02+ef", "topk:ratio=0.1+ef", "topk:ratio=1", "fp16",
          "fp16+ef", "randomk:ratio=0.2", "randomk:ratio=1", "qint:bits=8,block=32+ef", "sign"}) {
      ExchangeOptions options = compressing(spec);
      options.slice_bytes = 65536;
      std::vector<Tensors> results(world.size());
      std::atomic<std::uint64_t> sent{0}, dense{0}, headers{0};  // of all: shares differ by a block
      each_rank(ranks, [&](int rank) {
        const auto r = static_cast<std::size_t>(rank);
        GradientExchange exchange(world[r], model, options);
        results[r] = gradients_of(model, rank, 0);
        run_step(exchange, {1, 0}, results[r]);
        const ExchangeStatistics statistics = exchange.statistics();
        // A message has a header of 16 bytes for each gradient, which are filled up to 16.
        headers += 2 * static_cast<std::uint64_t>(ranks) * statistics.slices * model.size() * 32;
        sent += statistics.sent_bytes;
        dense += statistics.dense_bytes;
      });
      EXPECT_LE(sent, dense + headers) << spec << ", " << ranks << " ranks";
      if (spec == "topk:ratio=0.1+ef") {
        EXPECT_LT(sent, dense * 3 / 4) << ranks;
      }
      for (const Tensors& replica : results) EXPECT_EQ(replica, results[0]) << spec;
    }
  }
}

TEST(CompressedExchange, SumsThatTravelHaveTheBitsOfMergedPayloads) {
  constexpr int kRanks = 5;
  World world = make_world(kRanks);
  for (const DType dtype : {DType::Float32, DType::BFloat16})
    for (const ReduceOp op : {ReduceOp::Average, ReduceOp::Sum}) {
      const Model model = odd_model(dtype);
      ExchangeOptions options = compressing("topk:ratio=0.5+ef");
      options.op = op;
      const auto results = train(world, model, options, 3);
      expect_reference(results, "topk:ratio=0.5+ef", model, kRanks, 3, 42, op);
    }
}

TEST(CompressedExchange, SaysOnceThatSumsTravel) {
  const Model model{gradient("weights", 5000), gradient("others", 5000)};
  const auto said = [&](const std::string& spec) {
    testing::internal::CaptureStderr();
    {
      Config config = quiet();
      config.log = "warn";
      World world = make_world(12, config);
      train(world, model, compressing(spec), 2);
    }
    return testing::internal::GetCapturedStderr();
  };
  const std::string text = said("topk:ratio=0.2+ef");
  EXPECT_EQ(std::count(text.begin(), text.end(), '\n'), 1) << text;
  for (const char* word : {"gradient others", "topk:ratio=0.2+ef", "12 ranks", "smaller ratio"})
    EXPECT_NE(text.find(word), std::string::npos) << text;
  EXPECT_EQ(said("topk:ratio=0.01+ef"), "");
}

TEST(CompressedExchange, SaysOnceThatARuleMatchesNoGradient) {
  testing::internal::CaptureStderr();
  {
    Config config = quiet();
    config.log = "warn";
    config.compressor_rules = "fc1.wieght=topk; *.bias=none";
    World world = make_world(2, config);
    train(world, {gradient("fc1.weight", 5000), gradient("fc1.bias", 50)}, {}, 2);
  }
  const std::string text = testing::internal::GetCapturedStderr();
  EXPECT_EQ(std::count(text.begin(), text.end(), '\n'), 1) << text;
  for (const char* word : {"'fc1.wieght=topk", "no gradient", "did you mean 'fc1.weight'"})
    EXPECT_NE(text.find(word), std::string::npos) << text;
}

/// Every method that takes feedback, and those that are hardest on it.
std::vector<std::string> specs_with_feedback() {
  std::vector<std::string> specs{"topk:ratio=0.3+ef", "randomk:ratio=0.3+ef",
                                 "qint:bits=3,rounding=stochastic+ef",
                                 "qint:bits=8,rounding=stochastic+ef", "sign:block=32+ef"};
  for (const std::string& spec : registered_specs())
    if (spec.ends_with("+ef")) specs.push_back(spec);
  return specs;
}

// Nothing is lost between ranks either: what owners of shards lose when they encode sums is theirs.
TEST(CompressedExchange, WhatFeedbackHasNotDeliveredIsInItsResiduals) {
  constexpr std::size_t kCount = 2000;
  constexpr int kRanks = 3;
  const Gradient weights = gradient("weights", kCount);
  for (const std::string& spec : specs_with_feedback()) {
    SerialExchange exchange(spec, weights, kRanks, 42);
    std::vector<double> open(kCount);  // submitted, but not arrived
    for (std::uint64_t step = 0; step < 40; ++step) {
      const auto inputs = each_of(gradients_of_all({weights}, kRanks, step), 0);
      const auto arrived = as_floats(DType::Float32, exchange.step(inputs));
      for (std::size_t i = 0; i < kCount; ++i) {
        for (const Bytes& input : inputs)
          open[i] += float_at(DType::Float32, input.data(), i) / kRanks;
        open[i] -= arrived[i];
      }
    }
    const std::vector<double> left = exchange.left_over();
    for (std::size_t i = 0; i < kCount; ++i)
      ASSERT_NEAR(open[i], left[i], 2e-4) << spec << " " << i;
  }
}

// Once nothing is submitted any more, what is left arrives: with 4 random bits it is a seventh of
// the largest element of the step before, at most.
TEST(CompressedExchange, EverythingArrivesInTheEnd) {
  const Model model{gradient("weights", 3000)};
  for (const std::string spec : {"qint:rounding=stochastic+ef", "qint+ef", "topk:ratio=0.1+ef"}) {
    World world = make_world(2);
    each_rank(2, [&](int rank) {
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing(spec));
      std::vector<double> open(3000);
      for (std::uint64_t step = 0; step < 40; ++step) {
        Tensors tensors = step < 3 ? gradients_of(model, rank, step) : Tensors{Bytes(12000)};
        for (int r = 0; r < 2 && step < 3; ++r) {
          const Tensors submitted = gradients_of(model, r, step);
          for (std::size_t i = 0; i < open.size(); ++i)
            open[i] += float_at(DType::Float32, submitted[0].data(), i) / 2;
        }
        run_step(exchange, {0}, tensors);
        for (std::size_t i = 0; i < open.size(); ++i)
          open[i] -= float_at(DType::Float32, tensors[0].data(), i);
      }
      for (const double value : open) ASSERT_NEAR(value, 0, 1e-5) << spec;
    });
  }
}

// Their results are decoded run by run, and written past the cache.
TEST(LargeGradients, EqualTheSerialReferenceInPlace) {
  const Model model{gradient("w", 40'003), gradient("h", 12'001, DType::BFloat16)};
  World world = make_world(2);
  for (const char* spec :
       {"qint:bits=4,block=96+ef", "topk+ef", "sign+ef", "3lc+ef", "nvfp4", "fp16+ef"}) {
    SCOPED_TRACE(spec);
    ExchangeOptions options = compressing(spec);
    options.slice_bytes = 1 << 20;
    options.in_place = true;
    expect_reference(train(world, model, options, 2), spec, model, 2, 2, *options.seed);
  }
}

}  // namespace
}  // namespace tersum::test
