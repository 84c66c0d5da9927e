// Matrices in device memory under lean: every path gives the CPU's bits.
#include <gtest/gtest.h>

#include "src/device_gradients_support.hpp"
#include "src/matrix_model.hpp"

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

}  // namespace
}  // namespace tersum::test
