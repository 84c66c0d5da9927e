// The simulated GPU has the traps of a card, and sees what a card would not forgive.
#include <cuda.h>
#include <gtest/gtest.h>

#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <future>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {
namespace {

/// A stream that waits for the host.
class HeldStream {
 public:
  HeldStream() { *word_.as<std::uint32_t>() = 0; }
  void hold() const {
    const auto wait = driver_function<decltype(cuStreamWaitValue32)>("cuStreamWaitValue32");
    wait(stream_.get(), reinterpret_cast<CUdeviceptr>(word_.data()), 1, CU_STREAM_WAIT_VALUE_GEQ);
  }
  void release() const { std::atomic_ref(*word_.as<std::uint32_t>()).store(1); }
  cudaStream_t get() const { return stream_.get(); }

 private:
  const PinnedBuffer word_{sizeof(std::uint32_t)};
  const Stream stream_;
};

/// Calls `function` in a thread of its own.
template <class Function>
std::future<void> start(Function function) {
  return std::async(std::launch::async, [function] { function(); });
}

bool is_blocked(const std::future<void>& call) {
  return call.wait_for(std::chrono::milliseconds(100)) == std::future_status::timeout;
}

/// Calls `function` until a call blocks: the thread that it has to wait for may start late.
template <class Function>
std::future<void> start_until_blocked(Function function) {
  std::future<void> call = start(function);
  for (int tries = 0; tries < 10'000 && !is_blocked(call); ++tries) call = start(function);
  return call;
}

template <int kKernel>
__global__ void set_to_one(int* word) {
  *word = 1;
}

TEST(SimulatedGpu, LoadsAKernelWhenAllStreamsAreIdleAndKeepsOtherThreadsOut) {
  const HeldStream held;
  const Stream other;
  const PinnedBuffer word(sizeof(int));
  const auto launch = [&] { set_to_one<1><<<1, 1, 0, other.get()>>>(word.as<int>()); };
  held.hold();
  const auto first_launch = start(launch);
  const auto query = start_until_blocked([&] { cudaStreamQuery(other.get()); });
  EXPECT_TRUE(is_blocked(first_launch));
  EXPECT_TRUE(is_blocked(query));
  held.release();
  first_launch.wait();
  other.synchronize();

  const HeldStream held_again;
  *word.as<int>() = 0;
  held_again.hold();
  launch();
  other.synchronize();
  EXPECT_EQ(*word.as<int>(), 1);
  held_again.release();
}

TEST(SimulatedGpu, HasEightHardwareQueues) {
  const std::vector<HeldStream> held(8);
  const Stream other;
  const DeviceBuffer memory(4);
  const auto use_other_stream = [&] {
    check(cudaMemsetAsync(memory.data(), 0, 4, other.get()), "cudaMemsetAsync");
    other.synchronize();
  };
  for (std::size_t i = 0; i < 7; ++i) held[i].hold();
  use_other_stream();
  held[7].hold();
  const auto behind_a_wait = start(use_other_stream);
  EXPECT_TRUE(is_blocked(behind_a_wait));
  for (const HeldStream& stream : held) stream.release();
}

TEST(SimulatedGpu, AllocatesOnlyWhenNoThreadIsBlockedInACopy) {
  const HeldStream held;
  const DeviceBuffer memory(4);
  int pageable = 0;
  held.hold();
  const auto copy =
      start([&] { cudaMemcpyAsync(&pageable, memory.data(), 4, cudaMemcpyDefault, held.get()); });
  const auto allocation = start_until_blocked([] { const Event event; });
  EXPECT_TRUE(is_blocked(copy));
  EXPECT_TRUE(is_blocked(allocation));
  held.release();
}

/// Exits with 0 if `free` makes a context on GPU 0 in a new thread, for something of GPU 1.
template <class Make, class Free>
void exit_after_freeing(Make make, Free free) {
  cudaSetDevice(1);
  const auto thing = make();
  const bool had_context = simgpu::has_context(0);
  start([&] { free(thing); }).wait();
  std::_Exit(!had_context && simgpu::has_context(0) ? 0 : 1);
}

TEST(SimulatedGpuDeathTest, MakesAContextOnTheCurrentGpuOfAThreadThatFrees) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  setenv("SIMGPU_DEVICES", "2", 1);
  const auto ends_well = testing::ExitedWithCode(0);
  const auto on_device = [] { return (new DeviceBuffer(4))->data(); };
  const auto pinned = [] { return (new PinnedBuffer(4))->data(); };
  EXPECT_EXIT(exit_after_freeing(on_device, cudaFree), ends_well, "");
  EXPECT_EXIT(exit_after_freeing(pinned, cudaFreeHost), ends_well, "");
  EXPECT_EXIT(exit_after_freeing([] { return (new Event)->get(); }, cudaEventDestroy), ends_well,
              "");
  EXPECT_EXIT(exit_after_freeing([] { return (new Stream)->get(); }, cudaStreamDestroy), ends_well,
              "");
}

TEST(SimulatedGpu, FailsAGlobalCaptureIfAnyThreadAllocates) {
  const Stream stream;
  for (const auto mode : {cudaStreamCaptureModeGlobal, cudaStreamCaptureModeThreadLocal}) {
    const bool is_global = mode == cudaStreamCaptureModeGlobal;
    void* memory = nullptr;
    cudaGraph_t graph = nullptr;
    check(cudaStreamBeginCapture(stream.get(), mode), "cudaStreamBeginCapture");
    start([&] { EXPECT_EQ(cudaMalloc(&memory, 4) != cudaSuccess, is_global); }).wait();
    EXPECT_EQ(cudaStreamEndCapture(stream.get(), &graph),
              is_global ? cudaErrorStreamCaptureInvalidated : cudaSuccess);
    cudaGetLastError();
    cudaGraphDestroy(graph);
    cudaFree(memory);
  }
}

__global__ void sum_of_block(int* sum) {
  __shared__ int of_warp[32];
  int value = static_cast<int>(threadIdx.x);
  for (int step = 16; step > 0; step /= 2) value += __shfl_xor_sync(~0u, value, step);
  if (threadIdx.x % 32 == 0) of_warp[threadIdx.x / 32] = value;
  __syncthreads();
  if (threadIdx.x < blockDim.x / 32) atomicAdd(sum, of_warp[threadIdx.x]);
}

TEST(SimulatedGpu, RunsShufflesBarriersAndSharedMemory) {
  const Stream stream;
  const PinnedBuffer sum(sizeof(int));
  *sum.as<int>() = 0;
  sum_of_block<<<3, 256, 0, stream.get()>>>(sum.as<int>());
  stream.synchronize();
  EXPECT_EQ(*sum.as<int>(), 3 * 255 * 256 / 2);
}

__global__ void wait_at_two_barriers() {
  if (threadIdx.x == 0)
    __syncwarp();
  else
    __syncthreads();
}

template <class Launch>
void run_on_memory(std::size_t bytes, Launch launch) {
  const DeviceBuffer memory(bytes);
  launch(memory.as<int>());
  cudaDeviceSynchronize();
}

TEST(SimulatedGpuDeathTest, EndsAProgramWithABadKernel) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const auto write_word_64 = [](int* words) { set_to_one<2><<<1, 1>>>(words + 64); };
  EXPECT_EXIT(run_on_memory(256, write_word_64), testing::KilledBySignal(SIGSEGV), "");
  EXPECT_DEATH(run_on_memory(257, write_word_64), "wrote behind an allocation");
  const auto deadlock = [](int*) { wait_at_two_barriers<<<1, 32>>>(); };
  EXPECT_DEATH(run_on_memory(4, deadlock), "different barriers in .*simulator_test");
}

}  // namespace
}  // namespace tersum::gpu
