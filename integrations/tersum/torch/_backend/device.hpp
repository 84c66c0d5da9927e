// Tensors in GPU memory. Calls go into streams of their own, beside what computes. Whoever waits for
// one makes the current stream wait, not the host; but see mark_exchange().
//
// The classes of PyTorch used here are those for any device. So one module serves PyTorch with and
// without CUDA.
#pragma once

#include <c10/core/DeviceGuard.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>

#include <map>
#include <memory>
#include <mutex>
#include <tuple>

namespace tersum::torch {

/// True for the devices whose memory the library can use.
bool is_gpu(c10::Device device);

/// Of this thread.
c10::Stream current_stream(c10::Device device);
/// For the C interface, in which null means host memory.
void* handle_of(const c10::Stream& stream);

/// A stream that nothing is put into: its events are reached at once.
c10::Stream idle_stream(c10::Device device);

/// The streams of one process group. Messages have one for each rank and direction: so none waits for
/// another one. They are not of PyTorch's pool, which hands the same 32 out to everybody in turn.
class Streams {
 public:
  ~Streams();

  /// `peer` < 0: that of collectives.
  c10::Stream get(c10::Device device, int peer = -1, bool sending = false);

 private:
  std::mutex mutex_;
  std::map<std::tuple<c10::DeviceIndex, int, bool>, c10::Stream> streams_;
};

/// While it lives, the current stream is `own`, which waits for what was in the caller's before.
class Lane {
 public:
  explicit Lane(const c10::Stream& own);
  const c10::Stream& home() const noexcept { return home_; }
  void* handle() const { return handle_of(guard_.current_stream()); }

 private:
  const c10::Stream home_;
  const c10::StreamGuard guard_;
};

/// Keep it while an exchange is under way on a GPU. The exchange launches kernels all the time, and
/// cannot while CUDA loads one of PyTorch's. For that CUDA waits for all streams. So none may wait for
/// another rank meanwhile: this waits for collectives that have started, and later ones end before they
/// return.
std::shared_ptr<const void> mark_exchange();
bool is_exchanging();

}  // namespace tersum::torch
