// What a coroutine awaits of a stream.
#pragma once

#include "src/device/streams/stream_mark.hpp"
#include "src/engine/engine.hpp"
#include "src/engine/external_event.hpp"

namespace tersum::runtime {

/// Happens when a stream has come to a mark. The engine looks at it all the time: for what
/// takes microseconds. Lives until it has happened; engine's thread.
class StreamEvent final : private Engine::Polled {
 public:
  /// All that is in `stream` now.
  StreamEvent(Engine& engine, int device, gpu::StreamView stream)
      : StreamEvent(engine, StreamMark(device, stream)) {}
  StreamEvent(Engine& engine, const StreamMark& mark) : mark_(mark) { engine.poll(*this); }
  StreamEvent(const StreamEvent&) = delete;
  StreamEvent& operator=(const StreamEvent&) = delete;

  auto in(Operation& operation) noexcept { return happened_.in(operation); }

 private:
  bool look() noexcept override {
    const std::optional<Status> status = mark_.look();
    if (status) happened_.happen(*status);
    return status.has_value();
  }

  const StreamMark mark_;
  ExternalEvent happened_;
};

}  // namespace tersum::runtime
