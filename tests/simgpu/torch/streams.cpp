#include "streams.hpp"

#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <map>
#include <mutex>
#include <random>
#include <shared_mutex>
#include <thread>
#include <utility>
#include <vector>

#include "../runtime/settings.hpp"
#include "allocator.hpp"
#include "simgpu/launch.hpp"

namespace simgpu::pytorch {
namespace {

using Clock = std::chrono::steady_clock;

constexpr std::size_t kPoolStreams = 32;  // PyTorch hands out so many in turn

thread_local std::array<cudaStream_t, kMostDevices> current_streams{};

// As in c10::cuda: a guard that returns to a device without a context does not make one.
thread_local int deferred_device = -1;

std::atomic<unsigned> chosen_devices = 0;  // a bit for each

/// It is registered before Tersum is loaded, so it runs when Tersum has freed everything.
[[maybe_unused]] const int check_at_exit = std::atexit([] {
  const std::string fault = stray_contexts();
  if (fault.empty()) return;
  std::fprintf(stderr, "simgpu: %s\n", fault.c_str());
  std::fflush(nullptr);
  std::_Exit(EXIT_FAILURE);
});

int runtime_device() {
  int device = 0;
  check(cudaGetDevice(&device));
  return device;
}

/// PyTorch 2.11 returns to the thread's device after some calls, and so makes a context there.
void visit_as_old_releases(c10::DeviceIndex index) {
  static const bool is_old = setting("SIMGPU_OLD_TORCH", 0) != 0;
  if (!is_old) return;
  int before = 0;
  cudaGetDevice(&before);
  cudaSetDevice(index);
  cudaSetDevice(before);
}

c10::Device device_numbered(int index) {
  return {kDeviceType, static_cast<c10::DeviceIndex>(index)};
}

c10::Device this_device() {
  return device_numbered(deferred_device >= 0 ? deferred_device : runtime_device());
}

c10::Device with_index(c10::Device device) {
  return device.has_index() ? device : this_device();
}

void switch_to(c10::Device device) {
  const int index = with_index(device).index();
  deferred_device = -1;
  if (index != runtime_device()) check(cudaSetDevice(index));
}

c10::Stream wrap(c10::Device device, cudaStream_t stream) {
  return c10::Stream(c10::Stream::UNSAFE, with_index(device),
                     reinterpret_cast<c10::StreamId>(stream));
}

/// Events that StreamProgress uses again. PyTorch's allocator keeps such a pool, too.
struct EventPool {
  std::mutex mutex;
  std::array<std::vector<cudaEvent_t>, kMostDevices> free;
};
EventPool& event_pool = *new EventPool;

c10::Stream stream_of_pool(c10::Device device, bool is_urgent) {
  struct Pool {
    std::once_flag made;
    std::array<cudaStream_t, kPoolStreams> streams;
    std::atomic<std::size_t> turn;
  };
  static std::array<std::array<Pool, 2>, kMostDevices> pools{};
  const c10::DeviceGuard guard(device);
  Pool& pool = pools.at(active_device().index())[is_urgent ? 1 : 0];
  std::call_once(pool.made, [&] {
    for (cudaStream_t& stream : pool.streams)
      check(cudaStreamCreateWithPriority(&stream, cudaStreamNonBlocking, 0));
  });
  return wrap(device, pool.streams[pool.turn++ % kPoolStreams]);
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kDeviceType; }

  c10::DeviceIndex deviceCount() const noexcept override {
    int count = 0;
    cudaGetDeviceCount(&count);
    return static_cast<c10::DeviceIndex>(count);
  }
  c10::Device getDevice() const override { return this_device(); }
  void setDevice(c10::Device device) const override {
    note_choice(with_index(device).index());
    switch_to(device);
  }
  c10::Device exchangeDevice(c10::Device device) const override {
    const c10::Device before = this_device();
    switch_to(device);
    return before;
  }
  void uncheckedSetDevice(c10::Device device) const noexcept override {
    if (!device.has_index()) return;
    deferred_device = has_context(device.index()) ? -1 : device.index();
    if (deferred_device < 0) cudaSetDevice(device.index());
  }
  void synchronizeDevice(c10::DeviceIndex index) const override {
    visit_as_old_releases(index);
    const c10::DeviceGuard guard(device_numbered(index));
    check(cudaDeviceSynchronize());
  }

  c10::Stream getStream(c10::Device device) const override { return current_stream(device); }
  c10::Stream getDefaultStream(c10::Device device) const override { return wrap(device, nullptr); }
  c10::Stream getNewStream(c10::Device device, int priority) const override {
    return stream_of_pool(device, priority < 0);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool is_urgent) const override {
    return stream_of_pool(device, is_urgent);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    cudaStream_t& current = current_streams.at(stream.device_index());
    return wrap(stream.device(), std::exchange(current, handle_of(stream)));
  }
  void* getStreamNativeHandle(const c10::Stream stream) const override { return handle_of(stream); }
  bool queryStream(const c10::Stream& stream) const override {
    const c10::DeviceGuard guard(stream.device());
    return cudaStreamQuery(handle_of(stream)) == cudaSuccess;
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    const c10::DeviceGuard guard(stream.device());
    check(cudaStreamSynchronize(handle_of(stream)));
  }
  void waitStream(const c10::Stream& waiter, const c10::Stream& source) const override {
    StreamProgress(source).hold(waiter);
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    record_stream(data, stream);
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex,
              c10::EventFlag flag) const override {
    const c10::DeviceGuard guard(stream.device());
    auto* const handle = reinterpret_cast<cudaEvent_t*>(event);
    const bool is_timed = flag != c10::EventFlag::PYTORCH_DEFAULT;
    if (*handle == nullptr)
      check(cudaEventCreateWithFlags(handle, is_timed ? 0 : cudaEventDisableTiming));
    check(cudaEventRecord(*handle, handle_of(stream)));
  }
  void block(void* event, const c10::Stream& stream) const override {
    if (event == nullptr) return;
    const c10::DeviceGuard guard(stream.device());
    check(cudaStreamWaitEvent(handle_of(stream), static_cast<cudaEvent_t>(event), 0));
  }
  bool queryEvent(void* event) const override {
    return event == nullptr || cudaEventQuery(static_cast<cudaEvent_t>(event)) == cudaSuccess;
  }
  void synchronizeEvent(void* event) const override {
    if (event != nullptr) check(cudaEventSynchronize(static_cast<cudaEvent_t>(event)));
  }
  double elapsedTime(void* from, void* to, c10::DeviceIndex) const override {
    float milliseconds = 0;
    check(cudaEventElapsedTime(&milliseconds, static_cast<cudaEvent_t>(from),
                               static_cast<cudaEvent_t>(to)));
    return milliseconds;
  }
  void destroyEvent(void* event, c10::DeviceIndex index) const noexcept override {
    if (event == nullptr) return;
    visit_as_old_releases(index);
    int before = 0;
    cudaGetDevice(&before);
    const int former = deferred_device >= 0 ? deferred_device : before;
    cudaSetDevice(index);
    cudaEventDestroy(static_cast<cudaEvent_t>(event));
    uncheckedSetDevice(device_numbered(former));
  }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

/// When an operator that is launched now may start. A stream that has caught up draws a short or a
/// long lag, so each of two streams is sometimes the slower one.
Clock::time_point start_time(const c10::Stream& stream) {
  struct Lag {
    Clock::duration length;
    Clock::time_point last_start;
  };
  static const std::chrono::microseconds longest(setting("SIMGPU_LAG_US", 2000));
  static auto& lags = *new std::map<std::pair<int, c10::StreamId>, Lag>;
  static std::mt19937 draws;
  static std::mutex mutex;
  const std::lock_guard lock(mutex);
  const Clock::time_point now = Clock::now();
  Lag& lag = lags[{stream.device_index(), stream.id()}];
  if (now > lag.last_start) lag.length = draws() % 2 == 0 ? longest : longest / 16;
  return lag.last_start = now + lag.length;
}

/// Operators hold it shared. At exit it is taken for good, before PyTorch's statics are destroyed.
std::shared_mutex& operators_may_run() {
  static auto& mutex = *new std::shared_mutex;
  [[maybe_unused]] static const int at_exit = std::atexit([] { mutex.lock(); });
  return mutex;
}

}  // namespace

void check(cudaError_t code) {
  if (code == cudaSuccess) return;
  cudaGetLastError();
  TORCH_CHECK_WITH(OutOfMemoryError, code != cudaErrorMemoryAllocation, "simgpu: out of memory");
  TORCH_CHECK(false, "simgpu: ", cudaGetErrorString(code));
}

c10::Device active_device() {
  const c10::Device device = this_device();
  deferred_device = -1;
  check(cudaSetDevice(device.index()));
  return device;
}

c10::Stream current_stream(c10::Device device) {
  return wrap(device, current_streams.at(with_index(device).index()));
}

cudaStream_t handle_of(const c10::Stream& stream) {
  return reinterpret_cast<cudaStream_t>(stream.id());  // NOLINT(performance-no-int-to-ptr)
}

void note_choice(int device) {
  if (gettid() == getpid() && device < kMostDevices) chosen_devices |= 1u << device;
}

std::string stray_contexts() {
  if (setting("SIMGPU_CHECK_CONTEXTS", 1) == 0) return {};
  const unsigned chosen = chosen_devices != 0 ? chosen_devices.load() : 1u;  // 0 is the default
  for (int device = 0; device < kMostDevices; ++device) {
    if (!has_context(device) || (chosen >> device & 1) != 0) continue;
    return "the process has a context on GPU " + std::to_string(device) +
           ", which its main thread has not chosen. SIMGPU_LOG_CONTEXTS=1 shows who makes it, and "
           "SIMGPU_CHECK_CONTEXTS=0 allows it";
  }
  return {};
}

StreamProgress::StreamProgress(const c10::Stream& stream) : device_(stream.device_index()) {
  const c10::DeviceGuard guard(stream.device());
  {
    const std::lock_guard lock(event_pool.mutex);
    if (auto& events = event_pool.free.at(device_); !events.empty()) {
      event_ = events.back();
      events.pop_back();
    }
  }
  if (event_ == nullptr) check(cudaEventCreateWithFlags(&event_, cudaEventDisableTiming));
  check(cudaEventRecord(event_, handle_of(stream)));
}

StreamProgress::~StreamProgress() {
  const std::lock_guard lock(event_pool.mutex);
  event_pool.free[device_].push_back(event_);
}

bool StreamProgress::is_reached() const {
  return cudaEventQuery(event_) == cudaSuccess;
}

void StreamProgress::hold(const c10::Stream& waiter) const {
  const c10::DeviceGuard guard(waiter.device());
  check(cudaStreamWaitEvent(handle_of(waiter), event_, 0));
}

void launch_operator(const void* kernel, const char* name, std::function<void()> body) {
  const c10::Stream stream = current_stream(active_device());
  std::shared_mutex& may_run = operators_may_run();
  auto run = [start = start_time(stream), name, &may_run, body = std::move(body)]() mutable {
    std::this_thread::sleep_until(start);
    const std::shared_lock lock(may_run);
    try {
      std::exchange(body, nullptr)();
    } catch (const std::exception& error) {  // as an assertion in a kernel ends a card's context
      die(std::string(name) + " has failed: " + error.what());
    }
  };
  launch_function(handle_of(stream), kernel, name, std::move(run));
}

}  // namespace simgpu::pytorch
