// Gradients in device memory that are skipped or reset: the bits of those in host memory, on every
// way between GPUs. Ranks are processes.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "harness/marks.hpp"
#include "src/device_gradients_support.hpp"
#include "src/device_job.hpp"
#include "src/hosts_support.hpp"

namespace tersum::test {
namespace {

constexpr std::uint64_t kStepsWithSkips = 6, kStepAfterReset = 5;

/// Beside others of their slice, in slices of their own, and all of a step.
bool has_no_values(std::size_t g, std::uint64_t step) {
  return step == 3 || (step == 1 && (g == 1 || g == 4 || g == 7)) || (step == 2 && g % 3 != 1);
}

/// One rank's tensors after each step.
std::vector<Tensors> train_with_skips(Communicator& communicator, const Model& model,
                                      const ExchangeOptions& options) {
  const bool is_on_device = model[0].memory == MemoryType::Cuda;
  const gpu::Stream stream;
  const DeviceTensors copies(model);
  GradientExchange exchange(communicator, model, options);
  std::vector<Tensors> results;
  for (std::uint64_t step = 0; step < kStepsWithSkips; ++step) {
    if (step == kStepAfterReset) exchange.reset();
    Tensors tensors = gradients_of(model, communicator.rank(), step % kStepAfterReset);
    copies.write(tensors, stream);
    for (const std::size_t g : backward_order(model)) {
      if (has_no_values(g, step)) continue;
      if (is_on_device)
        exchange.submit(g, copies[g], stream.view());
      else
        exchange.submit(g, tensors[g].data());
    }
    exchange.skip_rest();
    exchange.commit();
    const Tensors on_gpu = copies.read(stream);
    results.push_back(is_on_device ? on_gpu : tensors);
  }
  return results;
}

MARK(kLong);
TEST(DeviceSkipRank, Runs) {
  const std::string given = role();
  if (given.empty()) GTEST_SKIP() << "a rank of the tests below";
  Communicator communicator = Communicator::connect();
  gpu::check(cudaSetDevice(communicator.rank() % gpus()), "cudaSetDevice");
  if (given == "beside") communicator.share_device();
  for (const char* spec : {"none", "qint:bits=4,block=64+ef", "bf16+ef", "preset:lean",
                           "topk:ratio=0.1+ef", "powersgd+ef", "dgc"}) {
    for (const bool has_owners : {false, true}) {
      SCOPED_TRACE(spec + std::string(has_owners ? ", with owners" : ""));
      Model model = odd_model(has_owners ? DType::BFloat16 : DType::Float32);
      model[0].shape = {60, 50};
      for (std::size_t g = 0; has_owners && g < model.size(); ++g) model[g].owner = g < 4 ? 0 : 1;
      ExchangeOptions options = compressing(spec);
      options.residuals_by_host = true;
      options.in_place = has_owners;
      const auto results = train_with_skips(communicator, on_device(model), options);
      EXPECT_TRUE(results == train_with_skips(communicator, model, options));
      EXPECT_TRUE(results[kStepAfterReset] == results[0]);
    }
  }
}

class DeviceSkip : public testing::TestWithParam<std::pair<const char*, const char*>> {};
INSTANTIATE_TEST_SUITE_P(Hosts, DeviceSkip,
                         testing::Values(std::pair("ab", "alone"), std::pair("aa", "alone"),
                                         std::pair("aa", "beside"), std::pair("aabb", "alone")),
                         [](const auto& test) {
                           return std::string(test.param.first) + "_" + test.param.second;
                         });

TEST_P(DeviceSkip, GivesTheBitsOfTheHost) {
  const std::string hosts = GetParam().first;
  if (gpus() < (hosts == "ab" ? 1 : 2)) GTEST_SKIP() << "too few GPUs here";
  Job job(hosts, GetParam().second, {});
  for (std::size_t rank = 0; rank < hosts.size(); ++rank) EXPECT_EQ(job.status_of(rank), 0);
}

}  // namespace
}  // namespace tersum::test
