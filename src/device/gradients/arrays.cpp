// The GPU's side of src/exchange/momentum/arrays.hpp.
#include "src/exchange/momentum/arrays.hpp"

#include <cuda_runtime_api.h>

#include <cstdint>

#include "cuda/compressors/elementwise.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/twins/recipe.hpp"
#include "src/device/streams/card.hpp"

namespace tersum::runtime {
namespace {

cudaMemoryType type_of(const void* data) {
  cudaPointerAttributes attributes{};
  gpu::check(cudaPointerGetAttributes(&attributes, data), "cudaPointerGetAttributes");
  return attributes.type;
}

class DevicePasses final : public ArrayPasses {
 public:
  DevicePasses() {
    gpu::load_kernels();
    clear(overflow(), sizeof(std::uint32_t));
  }

  std::shared_ptr<std::byte> allocate(std::size_t bytes) override {
    const gpu::DeviceGuard guard(device_);
    auto memory = allocate_on_device(bytes);
    clear(memory.get(), bytes);
    return memory;
  }

  void subtract(const Values& result, double momentum, const std::byte* last, std::byte* next,
                Stream stream) override {
    in_order(stream, [&] {
      gpu::subtract_momentum(stream, result.data, result.count, result.dtype, momentum, last, next);
    });
  }

  void multiply(const Values& values, double factor) override {
    in_order(own_, [&] { gpu::multiply(own_, values.data, values.count, values.dtype, factor); });
  }

  void copy(void* to, const void* from, std::size_t bytes) override {
    if (from == nullptr) return clear(to, bytes);
    in_order(own_, [&] { copy_in_stream(to, from, bytes, own_.view(), true); });
  }

  void look(const Values& values, Stream stream) override {
    in_order(stream, [&] {
      gpu::twins::find_nonfinite(stream, values.data, values.count, values.dtype, overflow());
    });
  }

  bool take_overflow() override {
    std::uint32_t found = 0;
    copy(&found, overflow(), sizeof(found));
    if (found != 0) clear(overflow(), sizeof(found));
    return found != 0;
  }

 private:
  std::uint32_t* overflow() const { return overflow_.as<std::uint32_t>(); }

  /// What `launch` puts into `stream` comes after all earlier passes, and before all later ones.
  template <class Launch>
  void in_order(gpu::StreamView stream, Launch launch) {
    const gpu::DeviceGuard guard(device_);
    stream.wait(last_pass_);
    launch();
    last_pass_.record(stream);
  }

  void clear(void* data, std::size_t bytes) {
    in_order(own_, [&] { gpu::check(cudaMemsetAsync(data, 0, bytes, own_.get()), "cudaMemset"); });
  }

  const int device_ = gpu::current_device();
  const gpu::Stream own_;
  const gpu::Event last_pass_;
  const gpu::DeviceBuffer overflow_{sizeof(std::uint32_t)};
};

}  // namespace

std::shared_ptr<std::byte> allocate_on_device(std::size_t bytes) {
  require_gpu("gradients are in device memory");
  const auto buffer = std::make_shared<gpu::DeviceBuffer>(bytes);
  return {buffer, buffer->data()};
}

void copy_in_stream(void* to, const void* from, std::size_t bytes, Stream stream, bool waits) {
  const gpu::StreamView view(stream);
  if (waits && type_of(to) == cudaMemoryTypeUnregistered && type_of(from) == cudaMemoryTypeDevice)
    return gpu::read_by_kernel(view, to, from, bytes);
  gpu::check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, view.get()), "cudaMemcpyAsync");
  if (waits) view.synchronize();
}

void report_device_reads_to(std::atomic<std::chrono::steady_clock::time_point>* since) noexcept {
  gpu::report_reads_to(since);
}

std::unique_ptr<ArrayPasses> passes_on_device() {
  require_gpu("gradients are in device memory");
  return std::make_unique<DevicePasses>();
}

}  // namespace tersum::runtime
