// Streams: each is a host thread that runs its operations in order. All functions that take a Lock
// need the mutex of the State, and may release it while they wait.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <memory>
#include <vector>

#include "simgpu/launch.hpp"
#include "state.hpp"

namespace simgpu {

struct Graph;

struct Operation {
  Body body;
  bool is_wait;  ///< for a word or an event: it holds up its hardware queue until it ends
};

struct Stream : std::enable_shared_from_this<Stream> {
  int device = 0;
  unsigned long long id = 0;
  std::deque<Operation> operations;
  std::uint64_t launched = 0, ended = 0;
  HardwareQueue* queue = nullptr;
  std::condition_variable may_run, has_advanced;
  bool has_thread = false, is_destroyed = false;

  Graph* capture = nullptr;                   ///< takes the operations in place of the stream
  std::vector<cudaGraphNode_t> dependencies;  ///< of the next captured operation
};

/// A place in a stream: behind its first `count` operations.
struct Mark {
  std::shared_ptr<Stream> stream;
  std::uint64_t count = 0;

  bool is_reached() const { return !stream || stream->ended >= count; }
};

/// A call that works on a stream: see enter(). Ends the process if there is no such stream.
struct StreamCall {
  explicit StreamCall(cudaStream_t handle);

  Lock lock;
  Stream& stream;
};

/// The default streams are those of the current device.
int device_of(cudaStream_t handle);

std::shared_ptr<Stream> make_stream(const Lock& lock, int device);
void destroy_stream(const Lock& lock, Stream& stream);

/// Returns the place behind the operation. Blocks while the stream is full.
Mark enqueue(Lock& lock, Stream& stream, Operation operation);
Mark end_of(const Lock& lock, Stream& stream);

/// The stream waits for the mark.
void enqueue_wait(Lock& lock, Stream& stream, const Mark& mark);
/// The calling thread waits for the mark.
void await(Lock& lock, const Mark& mark);
/// The calling thread waits for all that is in the device's streams now.
void await_device(Lock& lock, int device);

}  // namespace simgpu
