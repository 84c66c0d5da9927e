#include "src/device/streams/stream_mark.hpp"

#include <cuda_runtime_api.h>
#include <sys/mman.h>

#include <array>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <string>
#include <thread>
#include <tuple>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"

namespace tersum::runtime {
namespace {

/// Asks the stream's context, because the runtime's call for this needs driver 570. It makes no
/// context, and leaves the thread's current one as it is.
int device_of(gpu::StreamView stream) {
  if (stream.get() == nullptr || stream.get() == cudaStreamLegacy ||
      stream.get() == cudaStreamPerThread)
    return gpu::current_device();
  static const auto context_of = gpu::driver_function<decltype(cuStreamGetCtx)>("cuStreamGetCtx");
  static const auto push = gpu::driver_function<decltype(cuCtxPushCurrent)>("cuCtxPushCurrent");
  static const auto pop = gpu::driver_function<decltype(cuCtxPopCurrent)>("cuCtxPopCurrent");
  static const auto get_device = gpu::driver_function<decltype(cuCtxGetDevice)>("cuCtxGetDevice");
  if (context_of == nullptr || push == nullptr || pop == nullptr || get_device == nullptr)
    throw Error(Code::Unsupported, "this CUDA driver is older than 12.0: install a newer one");
  CUcontext context = nullptr;
  CUdevice device = 0;
  CUresult result = context_of(stream.get(), &context);
  if (result == CUDA_SUCCESS) result = push(context);
  if (result == CUDA_SUCCESS) {
    result = get_device(&device);
    pop(&context);
  }
  gpu::check(static_cast<cudaError_t>(result), "finding the GPU of a stream");  // the same numbers
  return device;
}

constexpr auto kLookInterval = std::chrono::microseconds(10);
constexpr auto kHealthInterval = std::chrono::milliseconds(500);
constexpr std::size_t kWords = 1 << 16;  // more than CUDA's queues hold

/// The words that streams write. A word only counts up, and has one write under way at most. So an
/// old mark stays reached when its word is used again.
class Words {
 public:
  /// Kept to the end of the process: a stream may write late.
  static Words& instance() {
    static auto* const words = new Words;
    return *words;
  }

  /// Lets `stream` write a word. Returns which, and what.
  std::pair<std::uint32_t, std::uint32_t> write(int device, gpu::StreamView stream) {
    const gpu::DeviceGuard guard(device);
    void* words = nullptr;
    gpu::check(cudaHostGetDevicePointer(&words, words_.data(), 0), "cudaHostGetDevicePointer");
    const auto [word, value] = take(device);
    const auto address = reinterpret_cast<CUdeviceptr>(static_cast<std::uint32_t*>(words) + word);
    const CUresult result = write_(stream.get(), address, value, CU_STREAM_WRITE_VALUE_DEFAULT);
    if (result == CUDA_SUCCESS) return {word, value};
    std::atomic_ref(words_[word]).store(value);
    throw Error(Code::System, "cuStreamWriteValue32 failed (CUDA " + std::to_string(result) + ")");
  }

  bool is_written(std::uint32_t word, std::uint32_t value) noexcept {
    return std::atomic_ref(words_[word]).load(std::memory_order_acquire) >= value;
  }

  /// Null unless the device has failed. Who asks has the device looked at soon.
  const Status* failure_of(int device) noexcept {
    Device& known = devices_[static_cast<std::size_t>(device)];
    known.is_waited_for.store(true, std::memory_order_relaxed);
    return known.failure.load(std::memory_order_acquire);
  }

 private:
  struct Device {
    std::atomic<bool> is_waited_for = false;
    std::atomic<const Status*> failure = nullptr;
  };

  Words() {
    if (write_ == nullptr)
      throw Error(Code::Unsupported, "the CUDA driver cannot let a stream write to memory");
    int count = 0;
    gpu::check(cudaGetDeviceCount(&count), "cudaGetDeviceCount");
    devices_ = std::vector<Device>(static_cast<std::size_t>(count));
    // After a fork() this process could get copies of the pages, which no stream writes to.
    (void)::madvise(words_.data(), sizeof(words_), MADV_DONTFORK);
    gpu::check(cudaHostRegister(words_.data(), sizeof(words_),
                                cudaHostRegisterPortable | cudaHostRegisterMapped),
               "cudaHostRegister");
    std::thread([this] { look_at_devices(); }).detach();
  }

  /// The next word that no stream has still to write, and its next value.
  std::pair<std::uint32_t, std::uint32_t> take(int device) {
    const std::lock_guard lock(mutex_);
    for (;; std::this_thread::sleep_for(kLookInterval)) {
      for (std::size_t tried = 0; tried < kWords; ++tried) {
        const std::uint32_t word = next_++ % kWords;
        if (is_written(word, awaited_[word])) return {word, ++awaited_[word]};
      }
      if (const Status* failure = failure_of(device)) throw Error(*failure);
    }
  }

  /// A device that has failed writes no more words. Only CUDA can tell, so this thread may have to wait.
  void look_at_devices() {
    for (;;) {
      std::this_thread::sleep_for(kHealthInterval);
      for (int number = 0; Device & device : devices_) {
        const int ordinal = number++;
        if (!device.is_waited_for.exchange(false) || device.failure != nullptr) continue;
        try {
          gpu::check(cudaSetDevice(ordinal), "cudaSetDevice");
          auto mode = cudaStreamCaptureModeRelaxed;  // its questions spoil nobody's graph
          cudaThreadExchangeStreamCaptureMode(&mode);
          if (const auto code = cudaStreamQuery(cudaStreamPerThread); code != cudaErrorNotReady)
            gpu::check(code, "cudaStreamQuery");
        } catch (const Error& error) {
          if (error.code() != Code::OutOfMemory) device.failure = new Status(error.status());
        }
      }
    }
  }

  /// Not CUDA's own memory, which would be gone before this process ends.
  alignas(4096) std::array<std::uint32_t, kWords> words_{};
  decltype(cuStreamWriteValue32)* const write_ =
      gpu::driver_function<decltype(cuStreamWriteValue32)>("cuStreamWriteValue32");
  std::vector<Device> devices_;
  std::mutex mutex_;  // of the rest
  std::array<std::uint32_t, kWords> awaited_{};
  std::uint32_t next_ = 0;
};

/// The thread that looks at marks for listeners.
class Notices {
 public:
  /// Kept to the end of the process: a listener may be told late.
  static Notices& instance() {
    static auto* const notices = new Notices;
    return *notices;
  }

  void add(gpu::StreamView stream, StreamListener& listener) {
    const int device = device_of(stream);
    const StreamMark mark(device, stream);
    const std::lock_guard lock(mutex_);
    if (streams_.empty()) added_.notify_one();
    streams_[{device, stream.get()}].push_back({mark, &listener});
  }

 private:
  struct Notice {
    StreamMark mark;
    StreamListener* listener;
  };

  Notices() {
    std::thread([this] { tell(); }).detach();
  }

  void tell() {
    std::vector<std::pair<StreamListener*, Status>> reached;
    for (;; reached.clear()) {
      std::unique_lock lock(mutex_);
      added_.wait(lock, [this] { return !streams_.empty(); });
      for (auto& [stream, notices] : streams_) {
        for (; !notices.empty(); notices.pop_front()) {  // only the first can be the next
          const std::optional<Status> status = notices.front().mark.look();
          if (!status) break;
          reached.emplace_back(notices.front().listener, *status);
        }
      }
      std::erase_if(streams_, [](const auto& entry) { return entry.second.empty(); });
      lock.unlock();
      if (reached.empty()) std::this_thread::sleep_for(kLookInterval);
      for (const auto& [listener, status] : reached) listener->on_reached(status);
    }
  }

  std::mutex mutex_;
  std::condition_variable added_;
  std::map<std::pair<int, cudaStream_t>, std::deque<Notice>> streams_;  // by device and stream
};

}  // namespace

StreamMark::StreamMark(int device, gpu::StreamView stream) : device_(device) {
  std::tie(word_, value_) = Words::instance().write(device_, stream);
}

std::optional<Status> StreamMark::look() const noexcept {
  Words& words = Words::instance();
  if (words.is_written(word_, value_)) return Status::ok();
  if (const Status* failure = words.failure_of(device_)) return *failure;
  return std::nullopt;
}

void StreamMark::prepare() {
  Words::instance();
}

void notify(gpu::StreamView stream, StreamListener& listener) {
  Notices::instance().add(stream, listener);
}

}  // namespace tersum::runtime
