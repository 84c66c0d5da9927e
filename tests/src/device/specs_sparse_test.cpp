// The sparse methods on gradients in device memory, where a selection can go wrong: ties, zeros, numbers
// that are not finite or not normal, and short gradients. And on each way that their payloads can take.
#include <gtest/gtest.h>

#include <cmath>
#include <functional>
#include <random>

#include "src/device_gradients_support.hpp"

namespace tersum::test {
namespace {

/// The kind of numbers changes with the gradient and the step.
Tensors awkward_gradients(const Model& model, int rank, std::size_t step) {
  Tensors tensors;
  for (std::size_t g = 0; g < model.size(); ++g) {
    const DType dtype = model[g].dtype;
    Bytes& tensor = tensors.emplace_back(model[g].count * element_bytes(dtype));
    std::mt19937 random(static_cast<unsigned>(100 * step + 10 * g) + static_cast<unsigned>(rank));
    std::normal_distribution<double> normal;
    const double tiny = dtype == DType::Float16 ? 1e-6 : 1e-39;
    for (std::size_t i = 0; i < model[g].count; ++i) {
      const double x = normal(random), odd[] = {HUGE_VAL, -HUGE_VAL, std::nan("")};
      const double kinds[] = {x * 1e-3,                             // usual
                              std::round(x),                        // ties, and zeros of both signs
                              i % 1009 == 5 ? x : 0.0,              // fewer than k
                              x * tiny,                             // denormals
                              i % 211 == 0 ? odd[(i + g) % 3] : x,  // not finite
                              std::abs(x) * x * x};                 // one side, a long tail
      put(dtype, tensor.data(), i, kinds[(g + step) % std::size(kinds)], 0);
    }
  }
  return tensors;
}

/// Which NaN a sum is depends on the processor.
bool have_same_bits(DType dtype, const Bytes& a, const Bytes& b) {
  return std::ranges::equal(as_floats(dtype, a), as_floats(dtype, b), [](float x, float y) {
    return std::bit_cast<std::uint32_t>(x) == std::bit_cast<std::uint32_t>(y) ||
           (std::isnan(x) && std::isnan(y));
  });
}

/// `hosts` has a letter for each rank.
void expect_the_bits_of_the_cpu(const std::string& hosts, DType dtype, ExchangeOptions options,
                                std::size_t steps) {
  Model model;
  for (const std::size_t count : {1, 0, 33, 1025, 9001})
    model.push_back(gradient("g" + std::to_string(count), count, dtype));
  options.slice_bytes = options.bucket_bytes = std::size_t{1} << 20;
  std::vector<Config> configs(hosts.size(), quiet());
  for (std::size_t r = 0; r < hosts.size(); ++r) configs[r].host_id = hosts.substr(r, 1);
  World world = make_local_world(configs);
  each_rank(static_cast<int>(hosts.size()), [&](int rank) {
    gpu::check(cudaSetDevice(rank % gpus()), "cudaSetDevice");
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    GradientExchange on_cpu(communicator, model, options);
    GradientExchange on_gpu(communicator, on_device(model), options);
    const gpu::Stream stream;
    const DeviceTensors tensors(model);
    for (std::size_t step = 0; step < steps; ++step) {
      Tensors expected = awkward_gradients(model, rank, step);
      tensors.write(expected, stream);
      stream.synchronize();
      run_step(on_cpu, backward_order(model), expected);
      for (const std::size_t g : backward_order(model)) on_gpu.submit(g, tensors[g], stream.view());
      on_gpu.wait_all();
      on_gpu.commit();
      const Tensors found = tensors.read(stream);
      for (std::size_t g = 0; g < model.size(); ++g)
        EXPECT_TRUE(have_same_bits(dtype, found[g], expected[g]))
            << model[g].key << ", step " << step;
    }
    const Bytes saved = on_cpu.save();
    on_cpu.load(on_gpu.save());
    EXPECT_TRUE(on_cpu.save() == saved) << "the states differ";
  });
}

class DeviceSparseMethods : public testing::TestWithParam<std::string> {
 protected:
  void SetUp() override {
    if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  }
};

TEST_P(DeviceSparseMethods, ChooseAsTheCpuDoes) {
  expect_the_bits_of_the_cpu("abc", DType::Float32, compressing(GetParam()), 6);
  expect_the_bits_of_the_cpu("ab", DType::Float16, compressing(GetParam()), 3);
}

// With large ratios sums travel in place of payloads, and the chosen elements fill their room.
INSTANTIATE_TEST_SUITE_P(All, DeviceSparseMethods,
                         testing::Values("dgc:ratio=0.01,clip=0.5", "dgc:ratio=0.6", "dgc:warmup=4",
                                         "gtopk+ef", "gtopk:ratio=1", "oktopk+ef+momentum=0.5",
                                         "cltk+ef", "cltk", "threshold+ef", "dryden+ef",
                                         "dryden:ratio=1", "sbc+ef", "sbc:ratio=0.9", "sidco+ef",
                                         "sidco:fit=pareto", "sidco:ratio=0.7+ef21", "gaussiank+ef",
                                         "wangni", "wangni:ratio=0.5", "adacomp", "adacomp:bin=33",
                                         "randomblock+ef", "randomblock:scale=unbiased",
                                         "sketchml+ef", "topk|sign+ef+momentum=0.9"),
                         [](const auto& test) { return spec_name(test.param); });

TEST_F(DeviceSparseMethods, AverageOverSendersAsTheCpuDoes) {
  ExchangeOptions options = compressing("sidco:ratio=0.2+ef");
  options.over_senders = true;
  expect_the_bits_of_the_cpu("abc", DType::BFloat16, options, 2);
}

TEST_F(DeviceSparseMethods, CompressTheSumsOfHostsAsTheCpuDoes) {
  ExchangeOptions options = compressing("sbc+ef");
  options.residuals_by_host = true;
  expect_the_bits_of_the_cpu("aabb", DType::BFloat16, options, 2);
}

}  // namespace
}  // namespace tersum::test
