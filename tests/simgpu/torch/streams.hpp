// Devices and streams of the PyTorch device "simgpu".
#pragma once

#include <c10/core/Device.h>
#include <c10/core/Stream.h>
#include <cuda_runtime_api.h>

#include <functional>
#include <string>

namespace simgpu::pytorch {

inline constexpr auto kDeviceType = c10::DeviceType::PrivateUse1;

/// Throws PyTorch's error for one of CUDA.
void check(cudaError_t code);

/// Of this thread. It has a context afterwards.
c10::Device active_device();
c10::Stream current_stream(c10::Device device);
cudaStream_t handle_of(const c10::Stream& stream);

/// Notes that the program uses this device, if the calling thread is the main one.
void note_choice(int device);
/// Returns what is wrong if the process has a context on a device that the program has not chosen,
/// and else an empty text.
std::string stray_contexts();

/// Whether a stream has come to the place where this was made.
class StreamProgress {
 public:
  explicit StreamProgress(const c10::Stream& stream);
  ~StreamProgress();
  StreamProgress(const StreamProgress&) = delete;
  StreamProgress& operator=(const StreamProgress&) = delete;

  bool is_reached() const;
  /// The other stream waits for that place.
  void hold(const c10::Stream& waiter) const;

 private:
  int device_;
  cudaEvent_t event_ = nullptr;
};

/// Runs an operator in the current stream of the active device, some time after now: so the host
/// runs ahead, as it does on a card. Operators with the same `kernel` are loaded once.
void launch_operator(const void* kernel, const char* name, std::function<void()> body);

}  // namespace simgpu::pytorch
