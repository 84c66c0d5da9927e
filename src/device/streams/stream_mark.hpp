// How the host learns how far a stream has come.
#pragma once

#include <cstdint>
#include <optional>

#include "cuda/core/stream.hpp"
#include "tersum/error.hpp"

namespace tersum::runtime {

/// Somebody who waits for a stream.
class StreamListener {
 public:
  /// Called once for each notify(), in the order of these for one stream, on a thread of its own:
  /// it must not block. Not Ok: the device has failed.
  virtual void on_reached(const Status& status) noexcept = 0;

 protected:
  ~StreamListener() = default;
};

/// A place in a stream. The stream writes a word of host memory when it gets there, so looking
/// needs no call of CUDA. That matters: to load a kernel, CUDA waits until all streams are idle,
/// and all its other calls wait meanwhile, also those that ask an event.
///
/// A plain value: copy it, keep it or forget it.
class StreamMark {
 public:
  /// Behind all that is now in `stream`, a stream of `device`. Not while it is captured.
  StreamMark(int device, gpu::StreamView stream);

  /// Nothing while the stream is not there. Not Ok: the device has failed. Any thread.
  std::optional<Status> look() const noexcept;

  /// What the first mark would do: it pins memory, and may block. Call it before streams wait.
  static void prepare();

 private:
  int device_;
  std::uint32_t word_ = 0, value_ = 0;
};

/// Marks `stream`, and has `listener` called when it is there. The listener must live until then.
/// The stream may be of another device than the current one.
void notify(gpu::StreamView stream, StreamListener& listener);

}  // namespace tersum::runtime
