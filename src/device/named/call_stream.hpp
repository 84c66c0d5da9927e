// The stream in which the engine launches the kernels of named calls, and turns at their buffers.
#pragma once

#include <deque>

#include "cuda/core/buffer.hpp"
#include "cuda/core/stream.hpp"
#include "src/device/streams/stream_event.hpp"

namespace tersum::runtime {

/// So many blocks serve a copy inside one GPU's memory.
inline constexpr unsigned kLocalCopyBlocks = 128;

/// For the device that is current when it is made. Nothing in it waits. [engine]
class CallStream {
 public:
  explicit CallStream(Engine& engine) : engine_(engine) {}

  int device() const noexcept { return device_; }

  /// Calls kernels(stream) with the device current.
  template <class Kernels>
  void launch(const Kernels& kernels) const {
    const gpu::DeviceGuard guard(device_);
    kernels(gpu::StreamView(stream_));
  }

  /// Returns when all that has been launched is done, also if `op` has failed.
  Task<> drain(Operation& op) const {
    StreamEvent done(engine_, device_, stream_);
    co_await done.in(op);
  }

 private:
  Engine& engine_;
  const int device_ = gpu::current_device();
  const gpu::Stream stream_{gpu::StreamPriority::High};
};

/// Lets operations use a buffer one after another, in the order in which they ask. [engine]
class BufferTurns {
 public:
  /// A place in the queue. It must be awaited, and its end passes the turn on.
  class Turn {
   public:
    explicit Turn(BufferTurns& turns) : turns_(turns) {
      turns_.queue_.push_back(&begun_);
      if (turns_.queue_.size() == 1) begun_.happen();
    }
    ~Turn() {
      turns_.queue_.pop_front();
      if (turns_.queue_.empty()) return;
      turns_.engine_.submit(make_command([next = turns_.queue_.front()] { next->happen(); }));
    }
    Turn(const Turn&) = delete;
    Turn& operator=(const Turn&) = delete;

    auto in(Operation& op) noexcept { return begun_.in(op); }

   private:
    BufferTurns& turns_;
    ExternalEvent begun_;
  };

  explicit BufferTurns(Engine& engine) : engine_(engine) {}

 private:
  Engine& engine_;
  std::deque<ExternalEvent*> queue_;
};

}  // namespace tersum::runtime
