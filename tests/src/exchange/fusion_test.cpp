// Buckets that reach across gradients of another kind, and what a new exchange tells its user.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

ExchangeOptions with_compressor(const std::string& spec) {
  ExchangeOptions options;
  options.compressor = spec;
  return options;
}

TEST(Fusion, WeightsAndBiasesMakeABucketEach) {
  const World world = make_world(1);
  for (const char* spec : {"preset:lean", "topk+ef", "qint+ef", "powersgd+ef", "fp16"}) {
    const GradientExchange exchange(world[0], model_with_biases(200), with_compressor(spec));
    EXPECT_EQ(count_buckets(exchange), 2U) << spec;
    EXPECT_EQ(exchange.plan().size(), 5U) << spec;
  }
}

TEST(Fusion, EachDtypeAndEachRuleGetsABucket) {
  const World world = make_world(1);
  EXPECT_EQ(count_buckets({world[0], model_with_biases(20, DType::BFloat16)}), 2U);
  ExchangeOptions options = with_compressor("preset:lean");
  options.compressor_rules = "w*0=topk+ef; w*5=topk+ef";
  EXPECT_EQ(count_buckets({world[0], model_with_biases(20), options}), 3U);
}

TEST(Fusion, ABiasArrivesBeforeTheLayersBeyondItsBucketAreSubmitted) {
  const Model model = model_with_biases(8);
  ExchangeOptions options = with_compressor("preset:lean");
  options.bucket_bytes = std::size_t{4} * (4096 + 64) * sizeof(float);
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    Tensors tensors = gradients_of(model, rank, 0);
    std::vector<Work> works;
    for (const std::size_t index : backward_order(model)) {
      works.push_back(exchange.submit(index, tensors[index].data()));
      if (model[index].key != "w4") continue;
      for (const Work& work : works) EXPECT_TRUE(succeeds(work));
    }
    exchange.commit();
  });
}

TEST(Fusion, ChangesNoResultOnAnyHosts) {
  const Model model = model_with_biases(7);
  for (const char* hosts : {"aaa", "abab", "aabab"}) {
    World world = make_hosts(hosts);
    for (const char* spec : {"preset:lean", "topk+ef", "qint+ef", "fp16+ef", "sign+ef+warmup=1"}) {
      ExchangeOptions fused = with_compressor(spec);
      fused.residuals_by_host = true;
      ExchangeOptions apart = fused;
      apart.bucket_bytes = 1;
      EXPECT_TRUE(train(world, model, fused, 3, true) == train(world, model, apart, 3))
          << spec << " on " << hosts;
    }
  }
}

/// Returns what two ranks log when they make the exchange twice. A process says each thing once, so
/// no two tests may expect the same line.
std::string log_of(const Model& model, const ExchangeOptions& options, const char* level = "warn") {
  Config config = quiet();
  config.log = level;
  testing::internal::CaptureStderr();
  {
    World world = make_world(2, config);
    for (int time = 0; time < 2; ++time) train(world, model, options, 1);
  }
  return testing::internal::GetCapturedStderr();
}

auto is_one_line_with(const std::string& text) {
  return testing::AllOf(testing::HasSubstr(text), testing::Contains('\n').Times(1));
}

TEST(ExchangeNotes, WarnOnceOfAMethodWithoutTheFeedbackThatItNeeds) {
  const Model model = model_with_biases(2);
  EXPECT_THAT(log_of(model, with_compressor("topk:ratio=0.013")),
              is_one_line_with("topk:ratio=0.013 has no error feedback"));
  ExchangeOptions ruled = with_compressor("preset:lean");
  ruled.compressor_rules = "w1=sign:block=96";
  EXPECT_THAT(log_of(model, ruled), is_one_line_with("Append +ef"));
  for (const char* spec : {"topk+ef", "topk+ef21", "topk+ef+warmup=1", "topk|qint+ef", "fp16",
                           "preset:lean", "preset:muon", "dgc", "powersgd+ef", "demo"})
    EXPECT_EQ(log_of(model, with_compressor(spec)), "") << spec;
}

TEST(ExchangeNotes, LeaveBenchmarksAndCompressedCollectivesAlone) {
  ExchangeOptions probe = with_compressor("topk:ratio=0.017");
  probe.counts_steps = false;
  EXPECT_EQ(log_of(model_with_biases(2), probe), "");
  Model tensor{gradient("tensor", 5000)};
  tensor[0].compressor = probe.compressor;
  EXPECT_EQ(log_of(tensor, {}), "");
}

TEST(ExchangeNotes, WarnOnceOfALowRankMethodWithoutShapes) {
  Model model = model_with_biases(3);
  model[0].shape.clear();  // as a large bias
  EXPECT_EQ(log_of(model, with_compressor("acpsgd+ef")), "");
  for (Gradient& gradient : model) gradient.shape.clear();
  EXPECT_THAT(log_of(model, with_compressor("acpsgd+ef")),
              is_one_line_with("acpsgd compresses only matrices"));
}

TEST(ExchangeNotes, WarnOfMatricesThatAreTooThinForALowRankMethod) {
  Model model{gradient("kernel", 9 * 4096), gradient("bias", 64)};
  model[0].shape = {3, 3, 64, 64};
  EXPECT_THAT(log_of(model, with_compressor("atomo")),
              is_one_line_with("atomo compresses only matrices that are larger"));
}

TEST(ExchangeNotes, ThePlanNamesNoCompressorThatDoesNothing) {
  const World world = make_world(1);
  const auto named = [&](const std::string& spec, const std::vector<std::size_t>& shape) {
    Model model{gradient("weight", 4096)};
    model[0].shape = shape;
    return GradientExchange(world[0], model, with_compressor(spec)).plan().front().compressor;
  };
  EXPECT_EQ(named("powersgd+ef", {64, 64}), "powersgd:rank=4+ef");
  EXPECT_EQ(named("powersgd+ef", {}), "none");
  EXPECT_EQ(named("powersgd:rank=32+ef", {64, 64}), "none");
  EXPECT_EQ(named("atomo", {}), "none");
  EXPECT_THAT(named("demo", {}), testing::StartsWith("demo"));
}

TEST(ExchangeNotes, SayAtLevelInfoWhatTheExchangeUses) {
  EXPECT_THAT(log_of(model_with_biases(20), with_compressor("preset:lean"), "info"),
              testing::HasSubstr("40 gradients of 332800 bytes in 2 buckets and 2 slices; "
                                 "compressor lean:bits=4 for 20 gradients; "
                                 "compressor none for 20 gradients\n"));
}

}  // namespace
}  // namespace tersum::test
