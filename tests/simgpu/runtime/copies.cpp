// Copies and memsets in streams.
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <memory>
#include <string_view>
#include <vector>

#include "ledger/ledger.hpp"
#include "memory.hpp"
#include "streams.hpp"
#include "traps/broken_peers.hpp"

using namespace simgpu;

namespace {

/// Writes each word once and whole, which memcpy() does not promise. Kernels watch a copy between
/// GPUs arrive, and overwrite what they have seen.
void copy_word_by_word(std::byte* to, const std::byte* from, std::size_t bytes) {
  using Word = std::uint32_t __attribute__((may_alias));
  const auto addresses =
      reinterpret_cast<std::uintptr_t>(to) | reinterpret_cast<std::uintptr_t>(from);
  const std::size_t words = addresses % sizeof(Word) == 0 ? bytes / sizeof(Word) : 0;
  for (std::size_t i = 0; i < words; ++i)
    reinterpret_cast<volatile Word*>(to)[i] = reinterpret_cast<const Word*>(from)[i];
  for (std::size_t i = words * sizeof(Word); i < bytes; ++i)
    static_cast<volatile std::byte*>(to)[i] = from[i];
}

/// Gives whole pages of the shareable file back instead of writing them: most of a large buffer is
/// never used.
void zero_shareable(void* memory, std::size_t bytes) {
  constexpr std::size_t kPages = 64 << 10;  // a multiple of any page size
  auto* const begin = static_cast<std::byte*>(memory);
  const std::size_t head = std::min(bytes, -reinterpret_cast<std::uintptr_t>(begin) % kPages);
  std::size_t middle = (bytes - head) / kPages * kPages;
  if (middle != 0 && madvise(begin + head, middle, MADV_REMOVE) != 0) middle = 0;
  std::memset(begin, 0, head);
  std::memset(begin + head + middle, 0, bytes - head - middle);
}

/// On a card, a copy from or to pageable memory waits while another thread is in one. A rank's main
/// thread may be, behind a kernel that waits for rank 0, just when rank 0 fetches that rank's state.
void require_that_thread_may_wait() {
  std::array<char, 16> name{};
  pthread_getname_np(pthread_self(), name.data(), name.size());
  if (std::string_view(name.data()) == "tersum-fetch")
    die("the thread that answers a fetch copies pageable memory; use read_by_kernel()");
}

bool is_on_device(const std::optional<Allocation>& allocation) {
  return allocation && allocation->device != kHost;
}

/// Returns what goes wrong in a copy that `device` carries out.
PeerFault fault_of_copy(int device, const std::optional<Allocation>& source,
                        const std::optional<Allocation>& target) {
  const PeerFault reading = fault_between(device, source);
  const bool reads_right = reading == PeerFault::None || reading == PeerFault::Writes;
  return reads_right ? fault_between(device, target) : reading;
}

}  // namespace

cudaError_t cudaMemcpy2DAsync(void* to, std::size_t to_pitch, const void* from,
                              std::size_t from_pitch, std::size_t width, std::size_t height,
                              cudaMemcpyKind, cudaStream_t stream) {
  if (width == 0 || height == 0) return cudaSuccess;
  StreamCall call(stream);
  const auto target = find_allocation(call.lock, to), source = find_allocation(call.lock, from);
  const std::size_t read = (height - 1) * from_pitch + width;
  const std::size_t written = (height - 1) * to_pitch + width;
  if (width > to_pitch || width > from_pitch || (target && !target->contains(to, written)) ||
      (source && !source->contains(from, read)))
    return result(cudaErrorInvalidValue);

  if (!source || !target) require_that_thread_may_wait();

  const auto* input = static_cast<const std::byte*>(from);
  std::shared_ptr<std::vector<std::byte>> staged;
  if (!source) {  // pageable memory is read before the call returns
    staged = std::make_shared<std::vector<std::byte>>(input, input + read);
    input = staged->data();
  }
  const bool is_watched = is_on_device(target) && is_on_device(source);
  const PeerFault fault = fault_of_copy(call.stream.device, source, target);
  const auto copy = [=, keep = std::move(staged)] {
    if (fault == PeerFault::Hang)
      for (;;) pause();
    if (fault != PeerFault::None) return;
    count_copy(source, target, width * height);
    for (std::size_t row = 0; row < height; ++row) {
      std::byte* const output = static_cast<std::byte*>(to) + row * to_pitch;
      if (is_watched)
        copy_word_by_word(output, input + row * from_pitch, width);
      else
        std::memcpy(output, input + row * from_pitch, width);
    }
  };
  const Mark end = enqueue(call.lock, call.stream, {copy, false});
  if (!target) {  // and written before it returns
    count_wait();
    const Obstruction blocked(state().devices[call.stream.device].blocked_threads);
    await(call.lock, end);
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, std::size_t bytes, cudaMemcpyKind kind,
                            cudaStream_t stream) {
  return cudaMemcpy2DAsync(to, bytes, from, bytes, bytes, 1, kind, stream);
}

cudaError_t cudaMemcpy(void* to, const void* from, std::size_t bytes, cudaMemcpyKind kind) {
  const cudaError_t code = cudaMemcpyAsync(to, from, bytes, kind, nullptr);
  return code != cudaSuccess ? code : cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemsetAsync(void* to, int value, std::size_t bytes, cudaStream_t stream) {
  if (bytes == 0) return cudaSuccess;
  StreamCall call(stream);
  const auto target = find_allocation(call.lock, to);
  if (!target || !target->contains(to, bytes)) return result(cudaErrorInvalidValue);
  if (value == 0 && target->kind == Allocation::Kind::Shareable)
    enqueue(call.lock, call.stream, {[=] { zero_shareable(to, bytes); }, false});
  else
    enqueue(call.lock, call.stream, {[=] { std::memset(to, value, bytes); }, false});
  return cudaSuccess;
}

cudaError_t cudaMemset(void* to, int value, std::size_t bytes) {
  return cudaMemsetAsync(to, value, bytes, nullptr);
}
