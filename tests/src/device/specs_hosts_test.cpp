// State on GPUs that belongs to a host: methods with rounds, estimates and velocities, and a fetch.
#include <gtest/gtest.h>

#include <latch>
#include <string>

#include "cuda/core/kernel_copy.hpp"
#include "src/device_gradients_support.hpp"
#include "src/fetch/fetcher.hpp"

namespace tersum::test {
namespace {

void expect_the_cpus_steps(Communicator& communicator, const Model& model,
                           const ExchangeOptions& options) {
  GradientExchange on_cpu(communicator, model, options);
  GradientExchange on_gpu(communicator, on_device(model), options);
  on_gpu.offer_state();
  const gpu::Stream stream;
  const DeviceTensors tensors(model);
  for (std::uint64_t step = 0; step < 3; ++step) {
    Tensors expected = gradients_of(model, communicator.rank(), step);
    tensors.write(expected, stream);
    stream.synchronize();
    for (GradientExchange* exchange : {&on_cpu, &on_gpu})
      exchange->set_loss_scale(step < 2 ? 1 : 2);
    run_step(on_cpu, backward_order(model), expected);
    for (const std::size_t g : backward_order(model)) on_gpu.submit(g, tensors[g], stream.view());
    on_gpu.commit();
    EXPECT_TRUE(tensors.read(stream) == expected) << *options.compressor << ", step " << step;
  }
  const SavedStates fetched = on_gpu.fetch({.is_exact = true});
  EXPECT_EQ(fetched.missing, "");
  EXPECT_EQ(std::ssize(fetched.saved), communicator.rank() == 0 ? communicator.size() : 1);
  communicator.barrier().wait();
  if (!on_gpu.can_drop_state()) return;
  on_cpu.drop_state();
  on_gpu.drop_state();
  EXPECT_EQ(on_gpu.take_owed(0), on_cpu.take_owed(0)) << *options.compressor;
}

TEST(DeviceHostsAsWorkers, HaveTheCpusBits) {
  if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  for (const auto& [hosts, dtype] : {std::pair("aabb", DType::Float32), {"abb", DType::BFloat16}}) {
    Model model{gradient("matrix", 3072, dtype), gradient("vector", 777, dtype, 1)};
    model[0].shape = {48, 64};
    for (Gradient& one : model) one.undoes_momentum = true;
    World world = make_hosts(hosts);
    for (const char* spec : {"dgc:ratio=0.05", "terngrad", "powersgd:rank=2+ef", "qint+ef21",
                             "topk:ratio=0.05+ef+momentum=0.9"}) {
      ExchangeOptions options = compressing(spec);
      options.residuals_by_host = true;
      options.in_place = dtype == DType::Float32;
      each_rank(static_cast<int>(world.size()), [&](int rank) {
        gpu::check(cudaSetDevice(rank % gpus()), "cudaSetDevice");
        expect_the_cpus_steps(world[static_cast<std::size_t>(rank)], model, options);
      });
    }
  }
}

TEST(DeviceFetch, GivesUpOnAReadThatStandsStill) {
  if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  using namespace std::chrono_literals;
  const Model model{gradient("a", 100)};
  const DeviceTensors tensors(model);
  const gpu::Stream stream;
  const auto read = [&](auto&&...) {
    Bytes bytes(400);
    gpu::read_by_kernel(stream.view(), bytes.data(), tensors[0], bytes.size());
    return bytes;
  };
  read();  // CUDA loads the kernel
  std::latch stream_waits(1);
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    const auto fetcher = fetch::Fetcher::open(communicator, read);
    if (rank == 0) {
      stream_waits.wait();
      fetcher->ask("", {1h});
      try {
        fetcher->receive(1);
        ADD_FAILURE() << "it has answered";
      } catch (const Error& error) {
        EXPECT_TRUE(error.status().message().contains("its GPU runs no copy")) << error.what();
      }
    }
    const Work barrier = communicator.barrier();
    if (rank == 1) {
      barrier.wait_on(stream.view());
      stream_waits.count_down();
    }
    barrier.wait();
    fetcher->close(1h);
  });
}

}  // namespace
}  // namespace tersum::test
