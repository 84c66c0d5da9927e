#include "device.hpp"

#include <unordered_set>
#include <vector>

#include "work.hpp"

namespace tersum::torch {
namespace {

const auto exchanges = std::make_shared<const int>();  // each has a copy

/// Streams are never destroyed: PyTorch's allocator keeps memory by stream.
struct AllStreams {
  std::mutex mutex;
  std::unordered_set<c10::Stream> of_collectives;  // of all groups
  std::map<c10::DeviceIndex, std::vector<c10::Stream>> unused;
  std::map<c10::DeviceIndex, c10::Stream> idle;
};
AllStreams& all_streams = *new AllStreams;

c10::Stream make_stream(c10::Device device) {
  const c10::DeviceGuard guard(device);
  // PyTorch makes its whole pool of streams at the first use. Behind a pending receive, CUDA would
  // block that until the receive has ended.
  c10::impl::VirtualGuardImpl(device.type()).getNewStream(device);
  void* handle = nullptr;
  check(tersum_stream_create(&handle));
  // The id of an external stream is its handle, as in c10::cuda::getStreamFromExternal().
  const c10::Stream stream(c10::Stream::UNSAFE, device, reinterpret_cast<c10::StreamId>(handle));
  TORCH_CHECK(stream.native_handle() == handle,
              "this release of PyTorch numbers external streams in a new way: use an older one");
  return stream;
}

}  // namespace

bool is_gpu(c10::Device device) {
  return device.is_cuda() ||  // or the simulated GPU of Tersum's tests
         (device.is_privateuseone() && c10::get_privateuse1_backend() == "simgpu");
}

c10::Stream current_stream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

void* handle_of(const c10::Stream& stream) {
  void* const handle = stream.native_handle();
  return handle != nullptr ? handle : reinterpret_cast<void*>(1);  // cudaStreamLegacy
}

c10::Stream idle_stream(c10::Device device) {
  const std::lock_guard lock(all_streams.mutex);
  const auto found = all_streams.idle.find(device.index());
  if (found != all_streams.idle.end()) return found->second;
  return all_streams.idle.emplace(device.index(), make_stream(device)).first->second;
}

Streams::~Streams() {
  const std::lock_guard lock(all_streams.mutex);
  for (const auto& [key, stream] : streams_) {
    all_streams.of_collectives.erase(stream);
    all_streams.unused[stream.device_index()].push_back(stream);
  }
}

c10::Stream Streams::get(c10::Device device, int peer, bool sending) {
  const std::lock_guard lock(mutex_);
  const std::tuple key(device.index(), peer, sending);
  if (const auto found = streams_.find(key); found != streams_.end()) return found->second;
  const std::lock_guard all(all_streams.mutex);
  std::vector<c10::Stream>& unused = all_streams.unused[device.index()];
  if (unused.empty()) unused.push_back(make_stream(device));
  const c10::Stream stream = unused.back();
  unused.pop_back();
  if (peer < 0) all_streams.of_collectives.insert(stream);
  return streams_.emplace(key, stream).first->second;
}

Lane::Lane(const c10::Stream& own) : home_(current_stream(own.device())), guard_(own) {
  c10::Event ready(own.device_type());
  ready.record(home_);
  own.wait(ready);
}

std::shared_ptr<const void> mark_exchange() {
  if (!is_exchanging()) {
    std::unique_lock lock(all_streams.mutex);
    const auto streams = all_streams.of_collectives;
    lock.unlock();
    for (const c10::Stream& stream : streams) stream.synchronize();
  }
  return exchanges;
}

bool is_exchanging() {
  return exchanges.use_count() > 1;
}

}  // namespace tersum::torch
