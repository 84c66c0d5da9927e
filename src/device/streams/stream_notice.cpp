// A stream writes a word of host memory, and a thread looks at that word. The thread never calls CUDA.
// To load a kernel, CUDA waits until all streams are idle, and all other calls wait meanwhile. A stream
// that waits for what follows from a notice would then wait for ever.
#include "src/device/streams/stream_notice.hpp"

#include <cuda_runtime_api.h>
#include <sys/mman.h>

#include <array>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <numeric>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/driver.hpp"
#include "cuda/core/error.hpp"

namespace tersum::runtime {
namespace {

int device_of(gpu::StreamView stream) {
#if CUDART_VERSION >= 12080
  int device = 0;
  gpu::check(cudaStreamGetDevice(stream.get(), &device), "cudaStreamGetDevice");
  return device;
#else
  return gpu::current_device();
#endif
}

constexpr auto kLookInterval = std::chrono::microseconds(10);
constexpr auto kHealthInterval = std::chrono::milliseconds(500);
constexpr std::size_t kWords = 1 << 16;  // more than CUDA's queues hold

class StreamWatcher {
 public:
  /// Kept to the end of the process: a listener may be told late.
  static StreamWatcher& instance() {
    static auto* const watcher = new StreamWatcher;
    return *watcher;
  }

  void watch(gpu::StreamView stream, StreamListener& listener) {
    const int device = device_of(stream);
    const gpu::DeviceGuard guard(device);
    void* words = nullptr;
    gpu::check(cudaHostGetDevicePointer(&words, words_.data(), 0), "cudaHostGetDevicePointer");
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [this] { return !free_.empty(); });
    const std::uint32_t word = free_.back();
    free_.pop_back();
    lock.unlock();
    const auto address = reinterpret_cast<CUdeviceptr>(static_cast<std::uint32_t*>(words) + word);
    const CUresult result = write_(stream.get(), address, 1, CU_STREAM_WRITE_VALUE_DEFAULT);
    lock.lock();
    if (result != CUDA_SUCCESS) {
      free_.push_back(word);
      throw Error(Code::System,
                  "cuStreamWriteValue32 failed (CUDA " + std::to_string(result) + ")");
    }
    if (streams_.empty()) changed_.notify_all();
    streams_[{device, stream.get()}].push_back({word, &listener});
  }

 private:
  struct Notice {
    std::uint32_t word;
    StreamListener* listener;
  };

  StreamWatcher() : free_(kWords) {
    if (write_ == nullptr)
      throw Error(Code::Unsupported, "the CUDA driver cannot let a stream write to memory");
    // After a fork() this process could get copies of the pages, which no stream writes to.
    (void)::madvise(words_.data(), sizeof(words_), MADV_DONTFORK);
    gpu::check(cudaHostRegister(words_.data(), sizeof(words_),
                                cudaHostRegisterPortable | cudaHostRegisterMapped),
               "cudaHostRegister");
    std::iota(free_.begin(), free_.end(), 0);
    std::thread([this] { look_at_words(); }).detach();
    std::thread([this] { look_at_devices(); }).detach();
  }

  void look_at_words() {
    std::vector<std::pair<StreamListener*, Status>> reached;
    for (;; reached.clear()) {
      std::unique_lock lock(mutex_);
      changed_.wait(lock, [this] { return !streams_.empty(); });
      if (free_.empty()) changed_.notify_all();
      for (auto& [stream, notices] : streams_) {
        const Status& health = health_[stream.first];
        for (; !notices.empty(); notices.pop_front()) {  // only the first can be the next
          const std::atomic_ref word(words_[notices.front().word]);
          const bool is_written = word.load(std::memory_order_acquire) != 0;
          if (!is_written && health.is_ok()) break;
          word.store(0);
          free_.push_back(notices.front().word);
          reached.emplace_back(notices.front().listener, is_written ? Status::ok() : health);
        }
      }
      std::erase_if(streams_, [](const auto& entry) { return entry.second.empty(); });
      lock.unlock();
      if (reached.empty()) std::this_thread::sleep_for(kLookInterval);
      for (const auto& [listener, status] : reached) listener->on_reached(status);
    }
  }

  /// A device that has failed writes no more words. Only CUDA can tell, so this thread may have to wait.
  void look_at_devices() {
    for (;;) {
      std::this_thread::sleep_for(kHealthInterval);
      std::set<int> devices;
      std::unique_lock lock(mutex_);
      for (const auto& [stream, notices] : streams_) devices.insert(stream.first);
      lock.unlock();
      for (const int device : devices) {
        try {
          gpu::check(cudaSetDevice(device), "cudaSetDevice");
          auto mode = cudaStreamCaptureModeRelaxed;  // its questions spoil nobody's graph
          cudaThreadExchangeStreamCaptureMode(&mode);
          if (const auto code = cudaStreamQuery(cudaStreamPerThread); code != cudaErrorNotReady)
            gpu::check(code, "cudaStreamQuery");
        } catch (const Error& error) {
          const std::lock_guard failing(mutex_);
          if (error.code() != Code::OutOfMemory) health_[device] = error.status();
        }
      }
    }
  }

  /// Not CUDA's own memory, which would be gone before this process ends.
  alignas(4096) std::array<std::uint32_t, kWords> words_{};
  decltype(cuStreamWriteValue32)* const write_ =
      gpu::driver_function<decltype(cuStreamWriteValue32)>("cuStreamWriteValue32");
  std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<std::uint32_t> free_;
  std::map<std::pair<int, cudaStream_t>, std::deque<Notice>> streams_;  // by device and stream
  std::map<int, Status> health_;
};

}  // namespace

void prepare_notices() {
  StreamWatcher::instance();
}

void notify(gpu::StreamView stream, StreamListener& listener) {
  StreamWatcher::instance().watch(stream, listener);
}

}  // namespace tersum::runtime
