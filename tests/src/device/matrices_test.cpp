// Matrices in device memory under lean: every path gives the CPU's bits.
#include <gtest/gtest.h>

#include "src/device_gradients_support.hpp"
#include "src/matrix_model.hpp"
#ifdef TERSUM_SIMULATED_GPU
#include "simgpu/launch_count.hpp"
#endif

namespace tersum::test {
namespace {

void expect_the_cpus_results(World& world, const Model& model, const char* spec) {
  ExchangeOptions options = compressing(spec);
  options.residuals_by_host = options.relay_sums = true;
  options.slice_bytes = 60000;
  const auto expected = train(world, model, options, 2);
  options.slice_bytes = 40000;
  EXPECT_TRUE(train_on_devices(world, on_device(model), options, 2) == expected) << spec;
}

TEST(DeviceMatrices, HaveTheCpusBitsOnEveryPath) {
  if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  for (const auto& [hosts, dtype] : {std::pair("ab", DType::BFloat16),
                                     {"aa", DType::Float32},
                                     {"aaa", DType::Float16},
                                     {"aabc", DType::BFloat16}}) {
    SCOPED_TRACE(hosts);
    World world = make_hosts(hosts);
    Model model = model_with_matrices(dtype);
    for (const char* spec : kSpecsWithColumns) expect_the_cpus_results(world, model, spec);
    for (Gradient& gradient : model) gradient.owner = 1;
    for (const char* spec : {"preset:lean", "preset:small"})
      expect_the_cpus_results(world, model, spec);
  }
}

TEST(DeviceMatrices, PanelsHaveTheCpusBits) {
  if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  for (const auto& [hosts, dtype] : {std::pair("aaa", DType::Float32), {"aabc", DType::BFloat16}}) {
    SCOPED_TRACE(hosts);
    World world = make_hosts(hosts);
    Model model = model_with_panels(dtype);
    expect_the_cpus_results(world, model, "preset:lean");
    for (Gradient& gradient : model) gradient.owner = 1;
    expect_the_cpus_results(world, model, "preset:tune");
  }
}

#ifdef TERSUM_SIMULATED_GPU
TEST(DeviceMatrices, TheLaunchesOfASliceDoNotGrowWithItsMatrices) {
  for (const auto& [hosts, owner] :
       {std::pair("aabb", std::optional(1)), {"aabc", 1}, {"aabc", std::nullopt}}) {
    World world = make_hosts(hosts);
    const auto launches = [&](std::size_t matrices) {
      const GradientSegment segment{"w", 1920 / matrices * 64, {1920 / matrices, 64}};
      Model model{flat("shard", std::vector(matrices, segment), DType::BFloat16)};
      model[0].owner = owner;
      ExchangeOptions options = compressing("preset:lean");
      options.relay_sums = true;
      const std::uint64_t before = simgpu::launch_count();
      train_on_devices(world, on_device(model), options, 1);
      return simgpu::launch_count() - before;
    };
    launches(1);  // The first exchange also checks peer access.
    // Each of the 4 ranks also copies one sample of each matrix for the noise metric.
    EXPECT_LE(launches(30), launches(1) + 4 * 29) << hosts;
  }
}
#endif

}  // namespace
}  // namespace tersum::test
