#include "cuda/core/stream.hpp"

#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event.hpp"

namespace tersum::gpu {

void StreamView::wait(const Event& event) const {
  check(cudaStreamWaitEvent(stream_, event.get(), 0), "cudaStreamWaitEvent");
}

void StreamView::synchronize() const {
  check(cudaStreamSynchronize(stream_), "cudaStreamSynchronize");
}

bool StreamView::is_done() const {
  const cudaError_t code = cudaStreamQuery(stream_);
  if (code == cudaErrorNotReady) {
    cudaGetLastError();
    return false;
  }
  check(code, "cudaStreamQuery");
  return true;
}

bool StreamView::is_capturing() const {
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  check(cudaStreamIsCapturing(stream_, &status), "cudaStreamIsCapturing");
  return status != cudaStreamCaptureStatusNone;
}

unsigned long long StreamView::capture() const {
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  unsigned long long number = 0;
  check(cudaStreamGetCaptureInfo(stream_, &status, &number), "cudaStreamGetCaptureInfo");
  return status == cudaStreamCaptureStatusActive ? number : 0;
}

Stream::Stream(StreamPriority priority) {
  int least = 0;
  int greatest = 0;
  check(cudaDeviceGetStreamPriorityRange(&least, &greatest), "cudaDeviceGetStreamPriorityRange");
  stream_.get_deleter().device = current_device();
  cudaStream_t stream = nullptr;
  check(cudaStreamCreateWithPriority(&stream, cudaStreamNonBlocking,
                                     priority == StreamPriority::High ? greatest : least),
        "cudaStreamCreateWithPriority");
  stream_.reset(stream);
}

void Stream::Destroy::operator()(cudaStream_t stream) const noexcept {
  const DeviceGuard guard(device, std::nothrow);
  if (cudaStreamDestroy(stream) != cudaSuccess) cudaGetLastError();
}

}  // namespace tersum::gpu
