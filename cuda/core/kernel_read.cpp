// Reads device memory into pageable memory, without a copy that waits for other threads.
#include <algorithm>
#include <cstring>
#include <map>
#include <mutex>
#include <span>

#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/virtual_memory.hpp"

namespace tersum::gpu {
namespace {

using TimePoint = std::chrono::steady_clock::time_point;

std::mutex read_mutex;
thread_local std::atomic<TimePoint>* read_began = nullptr;

/// With the mutex held. The buffers are never freed, which would wait for all streams.
std::span<std::byte> read_buffer() {
  static auto* const buffers = new std::map<int, VirtualBuffer>;
  VirtualBuffer& buffer = (*buffers)[current_device()];
  if (buffer.data() == nullptr) buffer = VirtualBuffer(Place::Host, std::size_t{2} << 20U);
  return {buffer.data(), buffer.bytes()};
}

struct TimedRead {
  TimedRead() noexcept { note(std::chrono::steady_clock::now()); }
  ~TimedRead() { note(TimePoint::max()); }
  TimedRead(const TimedRead&) = delete;
  TimedRead& operator=(const TimedRead&) = delete;

  static void note(TimePoint time) noexcept {
    if (read_began != nullptr) *read_began = time;
  }
};

}  // namespace

void report_reads_to(std::atomic<TimePoint>* since) noexcept {
  read_began = since;
}

void prepare_reads() {
  const std::lock_guard lock(read_mutex);
  read_buffer();
}

void read_by_kernel(StreamView stream, void* to, const void* from, std::size_t bytes) {
  if (bytes == 0) return;
  {  // Only a stream that runs may take the buffer, or it would hold up the reads of all others.
    const TimedRead timed;
    stream.synchronize();
  }
  for (std::size_t at = 0; at < bytes;) {
    const TimedRead timed;
    const std::lock_guard lock(read_mutex);
    const std::span<std::byte> buffer = read_buffer();
    const std::size_t piece = std::min(buffer.size(), bytes - at);
    copy_by_kernel(stream, buffer.data(), static_cast<const std::byte*>(from) + at, piece);
    stream.synchronize();
    std::memcpy(static_cast<std::byte*>(to) + at, buffer.data(), piece);
    at += piece;
  }
}

}  // namespace tersum::gpu
