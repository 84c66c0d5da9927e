#include "src/device/named/result_memory.hpp"

#include <algorithm>
#include <bit>
#include <utility>

#include "tersum/error.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kSmallestResult = 256, kLargestSmallResult = std::size_t{1} << 20;
/// Free large buffers are kept up to this sum, since to map one takes longer than to fill it.
constexpr std::size_t kKeptResultBytes = std::size_t{64} << 20;

}  // namespace

std::shared_ptr<void> ResultMemory::take(std::size_t bytes) {
  bytes = std::max(bytes, kSmallestResult);
  try {
    return bytes <= kLargestSmallResult ? take_small(std::bit_ceil(bytes)) : take_large(bytes);
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
  }
  const auto pinned = std::make_shared<gpu::VirtualBuffer>(gpu::Place::Host, bytes);
  return {pinned, pinned->data()};
}

std::shared_ptr<void> ResultMemory::take_small(std::size_t bytes) {
  std::unique_lock lock(mutex_);
  std::vector<std::byte*>& free = small_[bytes];
  if (free.empty()) free.push_back(pieces_.take(bytes));
  std::byte* const data = free.back();
  free.pop_back();
  lock.unlock();
  return {data, [self = shared_from_this(), bytes](std::byte* piece) {
            const std::lock_guard giving(self->mutex_);
            self->small_[bytes].push_back(piece);
          }};
}

std::shared_ptr<void> ResultMemory::take_large(std::size_t bytes) {
  std::shared_ptr<gpu::VirtualBuffer> buffer;
  {
    const std::lock_guard lock(mutex_);
    const auto found =
        std::ranges::find_if(large_, [&](const auto& kept) { return kept->bytes() >= bytes; });
    if (found != large_.end()) {
      buffer = std::move(*found);
      large_.erase(found);
      large_bytes_ -= buffer->bytes();
    }
  }
  if (!buffer) buffer = std::make_shared<gpu::VirtualBuffer>(gpu::Place::Device, bytes);
  return {buffer->data(), [self = shared_from_this(), buffer](std::byte* /*data*/) {
            if (buffer->bytes() > kKeptResultBytes) return;
            std::vector<std::shared_ptr<gpu::VirtualBuffer>> dropped;  // It outlives the lock.
            const std::lock_guard giving(self->mutex_);
            self->large_.push_back(buffer);
            self->large_bytes_ += buffer->bytes();
            while (self->large_bytes_ > kKeptResultBytes) {
              self->large_bytes_ -= dropped.emplace_back(self->large_.front())->bytes();
              self->large_.erase(self->large_.begin());
            }
          }};
}

}  // namespace tersum::runtime
