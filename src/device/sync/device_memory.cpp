// A model on a GPU. What stays in host memory is pinned, and the kernels reach it there.
#include <cuda_runtime_api.h>

#include <string>

#include "cuda/compressors/elementwise.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/core/stream.hpp"
#include "src/sync/model_memory.hpp"

namespace tersum::sync {
namespace {

class DeviceMemory final : public ModelMemory {
 public:
  DeviceMemory() { gpu::load_kernels(); }

  MemoryType type() const noexcept override { return MemoryType::Cuda; }

  FloatArray allocate(std::size_t count, bool on_host) override {
    if (count == 0) return {};
    const gpu::DeviceGuard guard(device_);
    if (on_host) return array<gpu::PinnedBuffer>(count);
    FloatArray zeros = array<gpu::DeviceBuffer>(count);
    gpu::check(cudaMemsetAsync(zeros.at(0), 0, count * sizeof(float), own_.get()),
               "cudaMemsetAsync");
    own_.synchronize();
    return zeros;
  }

  void run(const compressors::OuterStep& step, const Elements& parameter, Stream stream) override {
    const gpu::DeviceGuard guard(device_);
    gpu::run_outer_step(stream, step, parameter.data, parameter.dtype);
  }

  void wait(Stream stream) override {
    const gpu::DeviceGuard guard(device_);
    gpu::StreamView(stream).synchronize();
  }

  void copy(void* to, const void* from, std::size_t bytes, Stream stream) override {
    if (bytes == 0) return;
    start_copy(to, from, bytes, stream);
    wait(stream);
  }

  void start_copy(void* to, const void* from, std::size_t bytes, Stream stream) override {
    const gpu::DeviceGuard guard(device_);
    gpu::check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, gpu::StreamView(stream).get()),
               "cudaMemcpyAsync");
  }

  Stream own_stream() const noexcept override { return own_.view(); }

  std::shared_ptr<void> make_current() const override {
    return std::make_shared<gpu::DeviceGuard>(device_);
  }

 private:
  template <class Owned>
  static FloatArray array(std::size_t count) {
    const auto owner = std::make_shared<Owned>(count * sizeof(float));
    return {owner, {owner->template as<float>(), count}};
  }

  const int device_ = gpu::current_device();
  const gpu::Stream own_;
};

}  // namespace

bool has_device_memory() noexcept {
  return true;
}

std::unique_ptr<ModelMemory> make_device_memory(std::span<const void* const> parameters) {
  const int current = gpu::current_device();
  for (const void* data : parameters) {
    cudaPointerAttributes found{};
    gpu::check(cudaPointerGetAttributes(&found, data), "cudaPointerGetAttributes");
    if (found.device != current)
      throw Error(Code::InvalidArgument, "a parameter is on GPU " + std::to_string(found.device) +
                                             ", and the current one is " + std::to_string(current) +
                                             ": all must be on the GPU of cudaSetDevice()");
  }
  return std::make_unique<DeviceMemory>();
}

}  // namespace tersum::sync
