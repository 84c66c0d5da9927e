#include "cuda/core/event.hpp"

#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu {

Event::Event(Timing timing) {
  const unsigned flags = timing == Timing::On ? cudaEventDefault : cudaEventDisableTiming;
  event_.get_deleter().device = current_device();
  cudaEvent_t event = nullptr;
  check(cudaEventCreateWithFlags(&event, flags), "cudaEventCreateWithFlags");
  event_.reset(event);
}

void Event::Destroy::operator()(cudaEvent_t event) const noexcept {
  const DeviceGuard guard(device, std::nothrow);
  if (cudaEventDestroy(event) != cudaSuccess) cudaGetLastError();
}

void Event::record(StreamView stream) const {
  check(cudaEventRecord(get(), stream.get()), "cudaEventRecord");
}

bool Event::is_done() const {
  const cudaError_t code = cudaEventQuery(get());
  if (code == cudaErrorNotReady) {
    cudaGetLastError();
    return false;
  }
  check(code, "cudaEventQuery");
  return true;
}

void Event::synchronize() const {
  check(cudaEventSynchronize(get()), "cudaEventSynchronize");
}

float Event::milliseconds_since(const Event& start) const {
  float milliseconds = 0;
  check(cudaEventElapsedTime(&milliseconds, start.get(), get()), "cudaEventElapsedTime");
  return milliseconds;
}

}  // namespace tersum::gpu
