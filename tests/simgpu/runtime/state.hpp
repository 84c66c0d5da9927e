// The simulated devices of this process, and the rules for calls into them.
#pragma once

#include <cuda_runtime_api.h>

#include <array>
#include <atomic>
#include <condition_variable>
#include <cstddef>
#include <deque>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include "settings.hpp"

namespace simgpu {

struct Stream;
using Lock = std::unique_lock<std::mutex>;

/// The stream of each operation that has not started, in the order of their launches.
using HardwareQueue = std::deque<Stream*>;

struct Device {
  std::atomic<bool> has_context = false;
  std::atomic<int> protection_key = -1;
  std::atomic<unsigned> peers = 0;  ///< mask of the devices whose memory its kernels can reach

  // The rest is guarded by the mutex of the State.
  std::size_t used_bytes = 0;
  bool is_cached = false;  ///< a framework's cache holds all memory that is not used
  std::shared_ptr<Stream> default_stream;
  std::vector<HardwareQueue> queues;
  std::size_t next_queue = 0;
  std::set<const void*> loaded_kernels;
  std::set<std::string, std::less<>> loaded_modules;
  int loading_threads = 0;  ///< they keep all other calls out
  int blocked_threads = 0;  ///< they keep allocations out
};

struct State {
  const Settings settings;
  std::mutex mutex;                     ///< of devices, streams, events, graphs and allocations
  std::condition_variable gate_opened;  ///< a device has fewer loading or blocked threads
  std::array<Device, kMostDevices> devices;
};

/// Never destroyed: streams may run until the process ends.
State& state();
inline const Settings& settings() {
  return state().settings;
}

int current_device();
/// Unlike cudaSetDevice(), it makes no context.
void set_current_device(int device);

/// What a call has to wait for before it begins.
enum class CallKind {
  Ordinary,    ///< for threads that load a kernel
  Allocating,  ///< also for threads that are blocked inside CUDA
};

/// Begins a call that needs the context of a device, and makes that context. Takes the mutex.
[[nodiscard]] Lock enter(int device, CallKind kind = CallKind::Ordinary);

/// As in CUDA, a call that frees something of any device, or waits for a stream, first makes a
/// context on the thread's current one, which is device 0 in a new thread.
void use_current_context();

/// Adds the calling thread to Device::loading_threads or blocked_threads. Made and destroyed under
/// the mutex.
class Obstruction {
 public:
  explicit Obstruction(int& threads) : threads_(threads) { ++threads_; }
  ~Obstruction() {
    --threads_;
    state().gate_opened.notify_all();
  }
  Obstruction(const Obstruction&) = delete;
  Obstruction& operator=(const Obstruction&) = delete;

 private:
  int& threads_;
};

/// Keeps an error for cudaGetLastError(), and returns it.
cudaError_t result(cudaError_t code);

/// From now on the calling thread can touch the memory of the devices in this mask, and no other's.
/// Does nothing on CPUs without memory protection keys.
void allow_access(unsigned devices);
inline constexpr unsigned kAllDevices = ~0u, kNoDevice = 0;

}  // namespace simgpu
