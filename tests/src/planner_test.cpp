// TERSUM_PLAN=auto: exchanges that change in a running job.
#include <numeric>

#include "src/support.hpp"

namespace tersum::test {
namespace {

constexpr int kPlanningRanks = 3, kPlannedSteps = 14;  // more than are watched
constexpr std::size_t kCount = 3000;

ExchangeOptions planned(const std::string& compressor) {
  ExchangeOptions options;
  options.plan = "auto";
  options.compressor = compressor;
  return options;
}

std::vector<Gradient> model() {
  return {{.key = "first", .count = kCount, .position = 0, .compressor = {}},
          {.key = "second", .count = 5, .position = 1, .compressor = {}}};
}

/// A step in which both gradients of a rank are `value` everywhere. What has become of the first.
std::vector<float> step(GradientExchange& exchange, float value) {
  std::vector<float> first(kCount, value), second(5, value);
  exchange.submit("second", second);
  exchange.submit("first", first);
  exchange.wait_all();
  return first;
}

TEST(AutomaticPlan, IsTheSameOnAllRanksAndLosesNothingUnasked) {
  World world = make_world(kPlanningRanks);
  std::vector<std::uint64_t> hashes(kPlanningRanks);
  each_rank(kPlanningRanks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model(), planned("none"));
    for (int i = 0; i < kPlannedSteps; ++i) {
      const float third = 1.0f / 3;  // no code of few bits has it
      const auto found = step(exchange, third * static_cast<float>(rank + i));
      for (const float value : found) ASSERT_FLOAT_EQ(value, third * static_cast<float>(1 + i));
    }
    EXPECT_EQ(exchange.compressor(0), "none");
    EXPECT_EQ(exchange.statistics().steps, std::uint64_t{kPlannedSteps});
    hashes[static_cast<std::size_t>(rank)] = exchange.plan_hash();
  });
  EXPECT_EQ(hashes, std::vector(kPlanningRanks, hashes[0]));
}

// Which width it takes depends on measured times. Loading rules out dense steps.
TEST(AutomaticPlan, TakesTheSameWidthOfLeanOnAllRanks) {
  World world = make_world(kPlanningRanks);
  std::vector<std::string> chosen(kPlanningRanks);
  each_rank(kPlanningRanks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model(),
                              planned("lean:bits=1"));
    exchange.load(exchange.save());
    for (int i = 0; i < kPlannedSteps; ++i) {
      const auto found = step(exchange, 1);
      EXPECT_NEAR(std::accumulate(found.begin(), found.end(), 0.0) / kCount, 1, 0.1);
    }
    EXPECT_EQ(exchange.compressor(1), "none");
    chosen[static_cast<std::size_t>(rank)] = exchange.compressor(0);
  });
  EXPECT_TRUE(chosen[0].starts_with("lean:bits=")) << chosen[0];
  EXPECT_EQ(chosen, std::vector(kPlanningRanks, chosen[0]));
}

TEST(AutomaticPlan, TakesNoOtherCompressorThanWhatIsAllowed) {
  World world = make_world(kPlanningRanks);
  std::vector<std::string> chosen(kPlanningRanks);
  each_rank(kPlanningRanks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model(),
                              planned("qint:bits=8+ef"));
    const std::string allowed = exchange.compressor(0);
    for (int i = 0; i < kPlannedSteps; ++i) step(exchange, static_cast<float>(i));
    const std::string now = exchange.compressor(0);
    EXPECT_TRUE(now == "none" || now == allowed) << now;
    chosen[static_cast<std::size_t>(rank)] = now;
  });
  EXPECT_EQ(chosen, std::vector(kPlanningRanks, chosen[0]));
}

/// The exchange is replaced while most of a checkpoint's residuals still wait.
TEST(AutomaticPlan, KeepsWhatErrorFeedbackOwes) {
  World world = make_world(kPlanningRanks);
  each_rank(kPlanningRanks, [&](int rank) {
    const Communicator& communicator = world[static_cast<std::size_t>(rank)];
    const std::string sparse = "topk:ratio=0.04+ef";  // 25 steps send everything
    ExchangeOptions options;
    options.compressor = sparse;
    GradientExchange before(communicator, model(), options);
    std::vector<float> sum = step(before, static_cast<float>(rank));
    before.commit();

    GradientExchange exchange(communicator, model(), planned(sparse));
    exchange.load(before.save());
    for (int i = 0; i < 30; ++i) {
      const auto found = step(exchange, 0);
      for (std::size_t j = 0; j < kCount; ++j) sum[j] += found[j];
    }
    for (const float value : sum) ASSERT_FLOAT_EQ(value, 1);  // the average of 0, 1 and 2
    EXPECT_NE(exchange.compressor(0), "none");
  });
}

TEST(AutomaticPlan, RefusesWordsThatItDoesNotKnow) {
  World world = make_world(1);
  ExchangeOptions options;
  options.plan = "automatic";
  EXPECT_EQ(thrown_by([&] { GradientExchange(world[0], model(), options); }).code(),
            Code::InvalidArgument);
}

}  // namespace
}  // namespace tersum::test
