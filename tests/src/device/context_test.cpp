// Which contexts Tersum must not make. Each test has a process of its own: other tests make contexts.
#include <gtest/gtest.h>

#include <iostream>
#include <map>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/device.hpp"
#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event.hpp"
#include "cuda/core/pool.hpp"
#include "src/delta/site.hpp"
#include "src/device/streams/shared_pinned.hpp"
#include "src/support.hpp"

namespace tersum::test {
namespace {

bool has_context(int device) {
  const auto get_state =
      gpu::driver_function<decltype(cuDevicePrimaryCtxGetState)>("cuDevicePrimaryCtxGetState");
  unsigned flags = 0;
  int active = 0;
  EXPECT_EQ(get_state(device, &flags, &active), CUDA_SUCCESS);
  return active != 0;
}

void sum_host_tensors() {
  EXPECT_FALSE(has_context(0));
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    std::vector<float> values(1000, 1.0f);
    world[static_cast<std::size_t>(rank)]
        .all_reduce(values.data(), values.data(), values.size(), DType::Float32)
        .wait();
    EXPECT_EQ(values[999], 2.0f);
  });
  EXPECT_FALSE(has_context(0));
}

TEST(DeviceContext, HostTensorsMakeNone) {
  if (!gpu::has_device()) GTEST_SKIP() << "no GPU here";
  GTEST_FLAG_SET(death_test_style, "threadsafe");  // a new process: other tests have made a context
  EXPECT_EXIT((sum_host_tensors(), std::_Exit(HasFailure())), testing::ExitedWithCode(0), "");
}

/// Makes one of each owner on GPU 1, and lets a new thread destroy it. That thread begins with GPU 0.
void free_in_new_threads() {
  gpu::check(cudaSetDevice(1), "cudaSetDevice");
  const gpu::Stream stream;
  auto pool = std::make_shared<gpu::BufferPool>();
  pool->reserve(1000, 1000);
  pool->acquire(1000, stream);
  std::map<std::string, std::shared_ptr<void>> owners{
      {"DeviceBuffer", std::make_shared<gpu::DeviceBuffer>(1000)},
      {"PinnedBuffer", std::make_shared<gpu::PinnedBuffer>(1000)},
      {"Event", std::make_shared<gpu::Event>()},
      {"Stream", std::make_shared<gpu::Stream>()},
      {"SharedPinned", runtime::SharedPinned::make(4096)},
      {"PinnedPages", delta::pin_pages(4096)}};
  owners["BufferPool"] = std::move(pool);
  for (auto& entry : owners) {
    std::thread([&] { entry.second.reset(); }).join();
    if (has_context(0)) {
      std::cerr << entry.first << " has made a context on GPU 0\n";
      std::_Exit(1);
    }
  }
}

TEST(DeviceContext, AnyThreadFreesOnTheOwnersGpu) {
  if (gpu::devices().size() < 2) GTEST_SKIP() << "needs two GPUs";
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  EXPECT_EXIT((free_in_new_threads(), std::_Exit(HasFailure())), testing::ExitedWithCode(0), "");
}

}  // namespace
}  // namespace tersum::test
